// What every rank did when: rows of slices, which one can move and zoom.
//
// {title, rows: [name, ...], slices: [[row, kind, begun, lasted, name], ...]}, times in microseconds.

const KINDS = { compute: "#0072b2", data: "#f0e442", wait: "#c9ced4", collective: "#e69f00", send: "#009e73", receive: "#cc79a7", reduce: "#56b4e9" };
const MEANT = { compute: "computing", data: "waiting for data", wait: "communicating or waiting" };

class TimelineView {
  constructor(root, { title, rows, slices }) {
    this.left = 150; // pixels for the names of the rows
    Object.assign(this, { rows, slices });
    this.whole = [ends(slices.map((slice) => slice[2])).least, ends(slices.map((slice) => slice[2] + slice[3])).most];
    this.shown = [...this.whole];
    this.high = Math.max(11, Math.min(24, 520 / rows.length));
    this.canvas = element("canvas", { role: "img", "aria-label": title, style: "cursor: grab; touch-action: none" });
    this.told = element("p", { class: "keys" }, "Turn the wheel to zoom, drag to move, point at a bar to read it.");
    const button = (name, text, action) => element("button", { class: name, click: () => (action(), this.draw()) }, text);
    const controls = element("p", {}, button("in", "Zoom in", () => this.zoom(0.5)), " ", button("out", "Zoom out", () => this.zoom(2)), " ", button("left", "◀", () => this.move(-0.5)), " ", button("right", "▶", () => this.move(0.5)), " ", button("all", "All", () => (this.shown = [...this.whole])));
    const legend = element("p", { class: "keys" }, ...Object.entries(KINDS).filter(([kind]) => slices.some((slice) => slice[1] === kind)).flatMap(([kind, colour]) => [element("span", { style: `display: inline-block; width: 13px; height: 13px; background: ${colour}; margin: 0 5px 0 12px; vertical-align: -1px` }), MEANT[kind] ?? kind]));
    root.append(element("h3", {}, title), controls, legend, this.canvas, this.told);
    this.canvas.addEventListener("wheel", (event) => {
      event.preventDefault();
      this.zoom(event.deltaY > 0 ? 1.25 : 0.8, event.offsetX);
      this.draw();
    });
    this.canvas.addEventListener("pointermove", (event) => {
      if (event.buttons) {
        this.move(-event.movementX / (this.canvas.clientWidth - this.left));
        this.draw();
      } else this.read(event.offsetX, event.offsetY);
    });
    new ResizeObserver(() => this.draw()).observe(this.canvas);
  }

  time(x) {
    return this.shown[0] + ((x - this.left) / (this.canvas.clientWidth - this.left)) * (this.shown[1] - this.shown[0]);
  }

  zoom(factor, x = this.left + (this.canvas.clientWidth - this.left) / 2) {
    const centre = this.time(x);
    this.shown = this.shown.map((edge) => centre + (edge - centre) * factor);
    this.move(0);
  }

  /** By a share of what is shown, as far as there is something. */
  move(share) {
    const [from, to] = this.shown, [first, last] = this.whole, wide = Math.min(to - from, last - first);
    const start = Math.max(first, Math.min(last - wide, from + share * wide));
    this.shown = [start, start + wide];
  }

  draw() {
    const ratio = window.devicePixelRatio || 1, { canvas, high, left: edge, rows } = this, width = canvas.clientWidth, pen = canvas.getContext("2d");
    const height = rows.length * high + 26, [from, to] = this.shown, scale = (width - edge) / (to - from);
    canvas.style.height = `${height}px`;
    canvas.width = width * ratio;
    canvas.height = height * ratio;
    pen.scale(ratio, ratio);
    rows.forEach((name, at) => {
      pen.fillStyle = at % 2 ? "white" : "#f5f6f8";
      pen.fillRect(edge, at * high, width, high);
      write(pen, name, edge - 8, (at + 0.5) * high, Math.min(13, high), INK, "right");
    });
    for (const [row, kind, begun, lasted, name] of this.slices) {
      const left = Math.max(edge, edge + (begun - from) * scale), right = Math.min(width, edge + (begun + lasted - from) * scale);
      if (right <= edge || left >= width) continue;
      pen.fillStyle = KINDS[kind];
      pen.fillRect(left, row * high + 1, Math.max(0.7, right - left - 0.5), high - 2);
      if (right - left > 7 * name.length && high > 12) write(pen, name, (left + right) / 2, (row + 0.5) * high, 12, kind === "compute" ? "white" : INK);
    }
    for (let mark = 0; mark <= 5; mark++) write(pen, microseconds(from + ((to - from) * mark) / 5), Math.min(width - 30, edge + ((width - edge) * mark) / 5), height - 10, 14, FAINT);
  }

  read(x, y) {
    const row = Math.floor(y / this.high), at = this.time(x);
    const found = this.slices.findLast((slice) => slice[0] === row && slice[2] <= at && at <= slice[2] + slice[3]);
    if (found) this.told.textContent = `${this.rows[row]}: ${found[4]}, ${microseconds(found[3])} from ${microseconds(found[2])} on`;
  }
}
