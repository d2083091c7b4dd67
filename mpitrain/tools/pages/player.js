// A page of films: one is shown, or two on one clock.

const NARROWEST = 860; // pixels that every scene fits into

/** The height of the window. In a frame it is that of the page around it, as the frame grows with the film. */
const screenHeight = () => (frameElement ? parent : window).innerHeight;

class Player {
  constructor(root, films) {
    this.root = root;
    this.films = films;
    this.scenes = films.map((film) => new SCENES[film.kind](film));
    this.tori = films.map((film, at) => film.torus && new TorusScene(film, this.scenes[at]));
    const views = [element("option", { value: "torus" }, "torus"), element("option", { value: "usual" }, films[0].kind === "gossip" ? "values" : "chunks")];
    this.view = element("select", { id: "view", "aria-label": "What is drawn", hidden: this.tori.some(Boolean) ? null : "", change: () => this.choose() }, ...views);
    if (films.some((film) => film.fault)) this.view.value = "usual"; // which points at the fault
    this.shown = [0];
    this.chosen = 0;
    this.clock = new Clock(() => this.draw());
    this.by = element("select", { id: "clock", change: () => this.reset() });
    this.size = element("input", { type: "range", id: "nbytes", min: 0, max: 30, value: 20, "aria-label": "Size of the data", input: () => this.reset() });
    this.sizeText = element("output", { for: "nbytes" });
    this.sizeLabel = element("label", {}, "Data", this.size, this.sizeText);
    const names = (first) => [...first, ...films.map((film, at) => element("option", { value: at }, film.name))];
    this.first = element("select", { id: "first", "aria-label": "Algorithm", change: () => this.choose() }, ...names([]));
    this.second = element("select", { id: "second", change: () => this.choose() }, ...names([element("option", { value: -1 }, "nothing")]));
    this.head = element("header");
    this.figures = element("div", { class: "figures" });
    this.status = element("p", { id: "status", "aria-live": "polite" });
    this.fault = element("p", { class: "fault", role: "alert", id: "fault" });
    this.panels = element("div", { class: "panels" });
    this.curves = element("section", { id: "curves" });
    const pickers = films.length > 1 ? [this.first, element("label", {}, "beside", this.second)] : [];
    const picture = element("button", { id: "picture", title: "Save what is shown as a picture", click: () => this.save() }, "Save picture");
    this.whole = element("button", { id: "fullscreen", title: "Show the picture alone, as large as the screen (F)", click: (event) => (event.detail && this.whole.blur(), this.project(!this.projecting)) }, "Full screen");
    const controls = element("nav", { class: "controls", "aria-label": "Controls" }, ...pickers, ...this.clock.controls, element("label", {}, "Clock", this.by), this.sizeLabel);
    this.swap = element("button", { id: "swap", title: "Show the race, or its times at all sizes", click: () => this.showCurves(!root.classList.contains("curves")) });
    const tools = element("div", { class: "tools" }, this.view, this.swap, picture, this.whole);
    this.legend = element("span");
    this.hint = element("span", {}, `Click a ${films[0].kind === "pipeline" ? "stage" : "rank"} to see its program.`);
    const keys = element("p", { class: "keys" }, this.legend, " Keys: space plays, ← and → step, Home and End jump, F fills the screen. ", this.hint);
    root.append(tools, this.head, controls, this.status, this.figures, this.fault, keys, this.curves, this.panels);
    new ResizeObserver(() => this.draw()).observe(this.figures);
    if (frameElement) {
      document.body.classList.add("framed");
      new ResizeObserver(() => this.projecting || (frameElement.style.height = `${document.body.offsetHeight + 2}px`)).observe(document.body);
    }
    document.addEventListener("keydown", (event) => this.key(event));
    document.addEventListener("fullscreenchange", () => document.fullscreenElement || this.project(false));
    const own = films.findIndex((film) => film.own);
    if (films.length > 1 && own >= 0) {
      this.first.value = own;
      this.second.value = films[own].fault ? -1 : own ? 0 : 1; // a fault is explained where one is shown alone
    }
    if (films.length === 2 && own < 0) this.second.value = 1;
    this.choose();
  }

  /** Show the algorithms that the lists name. */
  choose() {
    this.shown = [+this.first.value || 0, +this.second.value].filter((at, place) => !place || (at >= 0 && this.films.length > 1));
    const film = this.films[this.shown[0]], begins = this.shown.length > 1 && !this.racing;
    this.hint.hidden = this.racing = this.shown.length > 1;
    this.chosen = film.fault?.rank ?? Math.min(this.chosen, film.size - 1);
    const ranks = film.kind === "pipeline" ? `${film.size} stages, ${film.microbatches} microbatches` : `${film.size} ranks${film.root === null ? "" : `, root ${film.root}`}`;
    this.head.replaceChildren(element("h1", {}, film.name, element("span", { class: "faint" }, `  ${ranks}`)), element("p", {}, film.about));
    this.canvases = this.shown.map((at) => {
      const scene = (this.view.value === "torus" && this.tori[at]) || this.scenes[at], caption = element("figcaption");
      const canvas = element("canvas", { role: "img", "aria-label": `${this.films[at].name}: see the text below` });
      const view = { canvas, caption, scene, zoom: 1 }, place = (event) => [event.offsetX / view.zoom, event.offsetY / view.zoom];
      canvas.addEventListener("click", (event) => this.pick(scene.rankAt(...place(event))));
      canvas.addEventListener("pointermove", (event) => (canvas.title = scene.describe?.(...place(event)) ?? ""));
      return view;
    });
    this.figures.replaceChildren(...this.canvases.map(({ canvas, caption }) => element("figure", {}, caption, canvas)));
    this.beside = this.figures.classList.toggle("beside", this.racing && this.canvases.every(({ scene }) => scene.narrow));
    const clocks = this.canvases.map(({ scene }) => scene.clocks).reduce((a, b) => a.filter((clock) => b.includes(clock)));
    const before = this.by.value;
    const titles = { rounds: film.kind === "pipeline" ? "units" : "rounds", time: "seconds" };
    this.by.replaceChildren(...clocks.map((clock) => element("option", { value: clock }, titles[clock])));
    this.by.value = begins ? clocks.at(-1) : clocks.includes(before) ? before : clocks[0];
    if (film.fault) this.clock.now = this.clock.end; // where it is
    this.sizeLabel.hidden = ["pipeline", "program"].includes(film.kind) || film.collective === "barrier";
    this.reset();
  }

  /** Show the picture alone, or the whole page again. Where a browser refuses the screen, it fills the window. */
  project(on) {
    this.projecting = this.root.classList.toggle("projector", on);
    this.whole.textContent = on ? "Leave" : "Full screen";
    if (on) this.root.requestFullscreen?.().catch(() => {});
    else if (document.fullscreenElement) document.exitFullscreen();
    this.draw();
  }

  key(event) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Escape") this.project(false);
    if (event.key.toLowerCase() === "f" && event.target.tagName !== "SELECT") this.project(!this.projecting);
  }

  /** Give a scene its size for a canvas of this width; returns by how much it is to be magnified. */
  fit(scene, width) {
    const stacked = this.racing && !this.beside;
    const scenes = this.canvases.map((view) => view.scene), racers = scenes.every((one) => one instanceof ChunksScene) ? scenes : [scene];
    const [margins, wish, rows] = ["margins", "wish", "rows"].map((name) => Math.max(...racers.map((one) => one[name] ?? 0)));
    if (!this.projecting) {
      const room = (screenHeight() - this.figures.offsetTop) / (stacked ? 2 : 1) - (this.racing ? 34 : 4) - margins;
      scene.fit(Math.min(wish, Math.max(stacked ? 130 : 260, room)), undefined, racers);
      scene.layout?.(width);
      return 1;
    }
    const height = this.figures.clientHeight / (stacked ? 2 : 1) - (this.racing ? 44 : 10);
    const least = margins + (rows ? 24 * rows : wish || scene.height);
    const zoom = Math.max(1, Math.min(width / (scene.narrowest ?? NARROWEST), height / least));
    scene.fit(height / zoom - margins, 120, racers);
    scene.layout?.(width / zoom);
    return Math.max(0.1, Math.min(zoom, height / scene.height));
  }

  /** Another clock, or another size of the data. */
  reset() {
    const nbytes = 2 ** this.size.value;
    this.sizeText.textContent = bytes(nbytes);
    for (const scene of [...this.scenes, ...this.tori]) scene?.of(nbytes);
    const stops = [...new Set(this.canvases.flatMap(({ scene }) => scene.stops(this.by.value)))].sort((a, b) => a - b);
    this.fill();
    this.curves.replaceChildren();
    const films = this.shown.map((at) => this.films[at]);
    if (this.racing && !this.sizeLabel.hidden && films.every((film) => film.kind === "chunks" && !film.fault)) raceCurves(this.curves, films, nbytes);
    this.swap.hidden = !this.curves.querySelector("svg");
    this.showCurves(!this.swap.hidden && this.root.classList.contains("curves"));
    this.clock.reset(stops, this.by.value === "rounds" ? 1 : stops.at(-1) / 10);
  }

  /** Let the curves take the place of the race, or show that again. */
  showCurves(on) {
    this.root.classList.toggle("curves", on);
    this.swap.textContent = on ? "Race" : "Curves";
  }

  /** The tables below the picture, for the first film and the chosen rank. */
  fill() {
    const { scene } = this.canvases[0], { film } = scene;
    this.panels.hidden = this.racing;
    const { head, rows, total } = scene.table();
    const row = (cells, name = "td") => element("tr", {}, ...cells.map((cell) => element(name, { class: "number" }, `${cell}`)));
    this.rounds = rows.map((cells) => row(cells));
    const what = film.kind === "pipeline" ? "stage" : "rank";
    const rank = element("select", { id: "rank", change: () => ((this.chosen = +rank.value), this.fill(), this.draw()) });
    rank.append(...film.programs.map((_, at) => element("option", { value: at, selected: at === this.chosen }, `${what} ${at}`)));
    this.steps = scene.program(this.chosen).map(({ when, text }) => element("tr", {}, element("td", { class: "number" }, `${when}`), element("td", {}, text)));
    this.code = film.code.map(([number, text], at) => {
      const gap = at && film.code[at - 1][0] !== number - 1 && /^\S/.test(text);
      return element("div", { "data-line": number, style: gap ? "margin-top: 12px" : null }, text);
    });
    const facts = [...(film.card ?? []), ...(film.proof ? [["proof", film.proof]] : []), ...(film.network ? [["network", film.network]] : [])];
    this.panels.replaceChildren(
      element("section", {}, element("h2", {}, film.kind === "pipeline" ? "Stages" : "Rounds", element("span", { class: "faint" }, ` ${total}`)),
        element("div", { class: "scroll", tabindex: 0 }, element("table", {}, element("thead", {}, row(head, "th")), element("tbody", {}, ...this.rounds)))),
      element("section", {}, element("h2", {}, "Program of ", rank), element("div", { class: "scroll", tabindex: 0 }, element("table", {}, element("tbody", {}, ...this.steps)))),
      ...(this.code.length ? [element("section", {}, element("h2", {}, "Code"), element("div", { class: "scroll code", tabindex: 0 }, ...this.code))] : []),
      element("section", { class: this.code.length ? "below" : null, hidden: facts.length ? null : "" }, element("h2", {}, "Costs"),
        element("dl", {}, ...facts.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]))),
    );
  }

  pick(rank) {
    if (rank === null || this.racing) return;
    this.chosen = rank;
    this.fill();
    this.draw();
  }

  draw() {
    const now = this.clock.now, by = this.by.value, ratio = window.devicePixelRatio || 1;
    for (const view of this.canvases) {
      const { canvas, caption, scene } = view, pen = canvas.getContext("2d");
      if (!canvas.clientWidth) return;
      const zoom = (view.zoom = this.fit(scene, canvas.clientWidth)), width = canvas.clientWidth / zoom;
      const pixels = [canvas.clientWidth, scene.height * zoom].map((length) => Math.round(length * ratio));
      if (canvas.width !== pixels[0] || canvas.height !== pixels[1]) {
        [canvas.width, canvas.height] = pixels;
        canvas.style.height = `${scene.height * zoom}px`;
      }
      pen.setTransform(ratio * zoom, 0, 0, ratio * zoom, 0, 0);
      pen.fillStyle = "white";
      pen.fillRect(0, 0, width, scene.height);
      scene.draw(pen, width, by, now, this.racing ? null : this.chosen);
      const end = scene.stops(by).at(-1), ended = now >= end * (1 - 1e-9);
      const when = by === "time" ? microseconds(end) : `${end} ${scene.film.kind === "pipeline" ? "units of time" : "rounds"}`;
      const ends = scene.film.fault ? `wrong: ${scene.film.fault.text}` : ended ? `done after ${when}` : `takes ${when}`;
      caption.textContent = this.racing ? `${scene.film.name}: ${ends}` : "";
    }
    const { scene } = this.canvases[0], toScale = this.racing && scene instanceof ChunksScene;
    const legend = toScale ? `${scene.legend} A chunk that is twice as high as another has twice the bytes.` : scene.legend;
    if (this.legend.textContent !== legend) this.legend.textContent = legend;
    this.tell(now, by);
  }

  /** Where we are, in words, and lit in the tables. */
  tell(now, by) {
    const { scene } = this.canvases[0], { film } = scene, end = this.clock.end;
    const place = by === "time" ? `${microseconds(now)} of ${microseconds(end)}` : film.kind === "pipeline" ? `${+now.toFixed(1)} of ${end} units of time` : now ? `round ${Math.ceil(now - 1e-9)} of ${end}` : `start, ${end} rounds`;
    const running = this.clock.until !== null;
    const current = scene.current(this.chosen, by, now), steps = scene.program(this.chosen);
    if (!running) this.status.textContent = place;
    else if (this.status.textContent !== place) this.status.textContent = place;
    const wrong = film.fault && !this.racing && now >= film.fault.round;
    this.fault.hidden = !wrong;
    if (wrong) this.fault.textContent = film.fault.text;
    if (this.panels.hidden) return;
    light(this.rounds, now ? scene.row(by, now) : -1);
    light(this.steps, now ? current : -1);
    const line = now ? steps[current]?.line : null;
    light(this.code, film.code.findIndex(([number]) => number === line));
  }

  save() {
    const all = this.canvases, sheet = document.createElement("canvas"), pen = sheet.getContext("2d");
    const ratio = window.devicePixelRatio || 1, head = this.racing ? 30 * ratio : 0; // for the names of several
    sheet.width = all[0].canvas.width;
    sheet.height = all.reduce((sum, { canvas }) => sum + canvas.height + head, 0);
    pen.fillStyle = "white";
    pen.fillRect(0, 0, sheet.width, sheet.height);
    let y = 0;
    for (const { canvas, caption } of all) {
      if (head) write(pen, caption.textContent, 4 * ratio, y + head / 2, 17 * ratio, INK, "left", "600");
      pen.drawImage(canvas, 0, y + head);
      y += canvas.height + head;
    }
    const name = this.canvases.map(({ scene }) => scene.film.name).join("-");
    element("a", { href: sheet.toDataURL("image/png"), download: `${name}.png` }).click();
  }
}

/** Draw the time of two films against the size of the data, with the sizes at which they cross, and the present one. */
function raceCurves(root, films, nbytes) {
  if (!films.every((film) => film.curve)) return root.append(element("p", { class: "keys" }, "Curves need exact costs, and the root 0. To compare other sizes, use mpitrain price."));
  const highest = (lines, size) => ends(lines.map(([a, b]) => a + b * size)).most;
  const times = films.map(({ curve }) => (size) => highest(curve.findLast(([first]) => first <= size)[1], size));
  const lead = (size) => Math.sign(Math.round(1e9 * (times[1](size) / times[0](size) - 1))); // 1: the first is faster
  const sizes = Array.from({ length: 121 }, (_, at) => 2 ** (at / 4)), decided = sizes.filter(lead);
  const crossings = decided.flatMap((high, at) => {
    let low = decided[at - 1];
    if (!at || lead(low) === lead(high)) return [];
    for (let turn = 0; turn < 40; turn++) {
      const middle = Math.sqrt(low * high);
      if (lead(middle) === lead(low)) low = middle;
      else high = middle;
    }
    return [low];
  });
  const faster = (size) => films[lead(size) > 0 ? 0 : 1].name, winners = crossings.map((size) => `${faster(size)} below ${bytes(size)}, then `).join("");
  root.append(element("h2", {}, decided.length ? `Faster: ${winners}${faster(decided.at(-1))}${winners ? "" : ", from 1 B to 1 GiB"}` : "Both take the same time"));
  if (films.some((film, at) => Math.abs(highest(film.times.flat(), nbytes) / times[at](nbytes) - 1) > 0.01))
    root.append(element("p", {}, "The curves are those of mpitrain price. The animation has other times: it keeps one number of segments for all sizes, and its long messages do not wait for their receivers."));
  chart(root, {
    title: `Interconnect: ${films[0].network}`, x: { title: "data", log: true, unit: "bytes" }, y: { title: "time", log: true, unit: "microseconds" },
    series: films.map(({ name }, at) => ({ name, dashes: at, points: sizes.map((size) => [size, times[at](size)]) })),
    marks: [[nbytes, `this race: ${bytes(nbytes)}`], ...crossings.map((size) => [size, `they cross at ${bytes(size)}`])],
  });
}

/** Mark one of some elements, and bring it into view inside its own box. */
function light(elements, chosen) {
  elements.forEach((one, at) => {
    if (one.classList.contains("lit") === (at === chosen)) return;
    one.classList.toggle("lit", at === chosen);
    if (at !== chosen) return;
    const box = one.closest(".scroll");
    if (one.offsetTop < box.scrollTop + 30 || one.offsetTop + one.offsetHeight > box.scrollTop + box.clientHeight)
      box.scrollTop = one.offsetTop - box.clientHeight / 3;
  });
}
