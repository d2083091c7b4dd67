// The clock of a page: where it is, how fast it runs, and the buttons and keys that move it.

const SPEEDS = [0.25, 0.5, 1, 2, 4];

/** Calls `changed(now)` whenever it moves. `stops`, in order: where a single step ends; the last one is the end. */
class Clock {
  constructor(changed) {
    this.changed = changed;
    this.now = 0;
    this.until = null; // where it stops by itself; null: it stands still
    this.rate = 1; // units a second at speed 1
    this.stops = [1];
    this.play = element("button", { class: "main", id: "play", click: () => this.toggle() }, "Play");
    this.back = element("button", { id: "back", title: "One step back", click: () => this.step(-1) }, "◀ Step");
    this.forth = element("button", { id: "forth", title: "One step on", click: () => this.step(1) }, "Step ▶");
    this.scrubber = element("input", {
      type: "range", id: "scrub", min: 0, max: 1000, value: 0, step: "any", "aria-label": "Position",
      input: () => this.moveTo((this.scrubber.value / 1000) * this.end),
    });
    this.speed = element("select", { id: "speed" }, ...SPEEDS.map((s) => element("option", { value: s, selected: s === 1 }, `${s}×`)));
    this.controls = [element("span", { class: "steps" }, this.back, this.play, this.forth), element("label", { class: "scrub" }, this.scrubber), element("label", {}, "Speed", this.speed)];
    document.addEventListener("keydown", (event) => this.key(event));
    for (const button of [this.play, this.back, this.forth]) button.addEventListener("click", (event) => event.detail && button.blur()); // after a mouse's click, space plays
  }

  get end() {
    return this.stops.at(-1);
  }

  /** Other stops; it stays at the same share of the whole. */
  reset(stops, rate) {
    const share = this.end ? this.now / this.end : 0;
    Object.assign(this, { stops, rate });
    this.moveTo(share * this.end);
  }

  moveTo(now) {
    this.until = null;
    this.show(now);
  }

  show(now) {
    this.now = Math.min(Math.max(now, 0), this.end);
    this.scrubber.value = this.end ? (1000 * this.now) / this.end : 0;
    this.play.textContent = this.until === null ? "Play" : "Pause";
    this.changed(this.now);
  }

  toggle() {
    if (this.until !== null) return this.moveTo(this.now);
    this.run(this.now >= this.end ? 0 : this.now, this.end);
  }

  step(direction) {
    const near = 1e-9 * (this.end || 1);
    if (direction < 0) return this.moveTo(this.stops.findLast((stop) => stop < this.now - near) ?? 0);
    const next = this.stops.find((stop) => stop > (this.until ?? this.now) + near);
    if (next !== undefined) this.run(this.until ?? this.now, next);
  }

  run(from, until) {
    const running = this.until !== null;
    this.until = until;
    this.show(from);
    if (running) return;
    let last = performance.now();
    const tick = (at) => {
      if (this.until === null) return;
      const now = this.now + ((at - last) / 1000) * this.rate * this.speed.value;
      last = at;
      if (now >= this.until) return this.moveTo(this.until);
      this.show(now);
      requestAnimationFrame(tick);
    };
    requestAnimationFrame(tick);
  }

  key(event) {
    const typing = ["INPUT", "SELECT", "TEXTAREA"].includes(event.target.tagName);
    if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
    const does = {
      " ": () => event.target.tagName !== "BUTTON" && this.toggle(), ArrowRight: () => this.step(1), ArrowLeft: () => this.step(-1),
      Home: () => this.moveTo(0), End: () => this.moveTo(this.end),
    }[event.key];
    if (does && does() !== false) event.preventDefault();
  }
}
