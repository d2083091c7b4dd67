// Figures of a run's report: predictions against truth, fields, columns of a sum for each rank, and tables whose cells are coloured.

const PARTS = ["#0072b2", "#e69f00", "#c9ced4"]; // computing, communicating, waiting

/** {title, points: [[truth, prediction], ...]}: both on one scale, so that right predictions lie on the diagonal. */
function scatter(root, { title, points }) {
  const width = Math.max(320, Math.min(560, root.clientWidth)), height = width - 10;
  const [left, right, top, bottom] = [86, width - 30, 44, height - 46];
  const across = scale(points.flat(), {}, left, right), up = scale(points.flat(), {}, bottom, top), { least, most } = ends(points.flat());
  const text = (content, x, y, more = {}) => svg("text", { x, y, fill: "#3c4650", "font-size": 14, ...more }, content);
  const picture = svg("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title, style: `width: 100%; max-width: ${width}px` });
  for (const value of up.ticks) {
    const [x, y] = [across.at(value), up.at(value)];
    picture.append(svg("path", { d: `M${left},${y}H${right}M${x},${top}V${bottom}`, stroke: "#e3e7eb" }));
    picture.append(text(value, left - 8, y + 4, { "text-anchor": "end" }), text(value, x, bottom + 18, { "text-anchor": "middle" }));
  }
  picture.append(text(title, left, 16, { fill: INK, "font-weight": 600, "font-size": 15 }), text("predicted", 4, top - 10), text("truth", right, bottom + 38, { "text-anchor": "end" }));
  picture.append(svg("line", { x1: across.at(least), y1: up.at(least), x2: across.at(most), y2: up.at(most), stroke: INK, "stroke-dasharray": "4 4" }));
  for (const [truth, predicted] of points)
    picture.append(svg("circle", { cx: across.at(truth), cy: up.at(predicted), r: 2.5, fill: LINE_COLOURS[1], "fill-opacity": 0.4 }, svg("title", {}, `truth ${truth}, predicted ${predicted}`)));
  root.append(picture);
}

/** {title, values: rows of numbers or null, shape: of the whole field, least, most}: a picture, and its colours. */
function field(root, { title, values, shape, least, most }) {
  const [rows, across] = [values.length, values[0].length];
  const digits = Math.min(7, 3 + Math.ceil(Math.log10(Math.max(-least, most) / (most - least) || 1))); // a pressure varies only in its last ones
  const ratio = Math.max(0.5, Math.min(4, shape[1] / shape[0])), tell = (value) => (value === null ? "missing" : `${+value.toPrecision(digits)}`);
  const canvas = element("canvas", { role: "img", "aria-label": title, width: across, height: rows, style: `aspect-ratio: ${ratio}` });
  const pen = canvas.getContext("2d"), told = element("span");
  values.forEach((row, y) => row.forEach((value, x) => {
    if (value === null) return;
    pen.fillStyle = shade(most > least ? (value - least) / (most - least) : 0.5);
    pen.fillRect(x, y, 1, 1);
  }));
  canvas.addEventListener("pointermove", ({ offsetX, offsetY }) => {
    const value = values[Math.floor((offsetY / canvas.clientHeight) * rows)]?.[Math.floor((offsetX / canvas.clientWidth) * across)];
    told.textContent = value === undefined ? "" : `here: ${tell(value)}`;
  });
  const colours = element("div", { class: "colours", style: `background: linear-gradient(to right, ${[0, 0.5, 1].map(shade)})` });
  root.append(element("h3", {}, title), canvas, colours, element("p", { class: "keys" }, element("span", {}, tell(least)), told, element("span", {}, tell(most))));
}

/** {title, unit, names, columns: [[part, ...] for each rank]}: a column for each rank, of parts. */
function columns(root, { title, unit, names, columns: sums }, width = Math.max(420, root.clientWidth), height = 260) {
  const longest = Math.max(...names.map((name) => name.length));
  const [left, right, top, bottom] = [76, width - 60 - 8 * longest, 34, height - 34];
  const up = scale([0, ...sums.map((parts) => parts.reduce((a, b) => a + b, 0))], { unit }, bottom, top);
  const wide = (right - left) / sums.length, tell = UNITS[unit];
  const text = (content, x, y, more = {}) => svg("text", { x, y, fill: "#3c4650", "font-size": 14, ...more }, content);
  const picture = svg("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title, style: `width: 100%; max-width: ${width}px` });
  picture.append(text(title, left, 16, { fill: "#1d232b", "font-weight": 600, "font-size": 15 }));
  for (const value of up.ticks) picture.append(svg("line", { x1: left, x2: right, y1: up.at(value), y2: up.at(value), stroke: "#e3e7eb" }), text(tell(value), left - 8, up.at(value) + 4, { "text-anchor": "end" }));
  const every = Math.ceil(26 / wide);
  sums.forEach((parts, rank) => {
    let base = 0;
    const told = `rank ${rank}: ${parts.map((part, at) => `${names[at]} ${tell(part)}`).join(", ")}`;
    parts.forEach((part, at) => {
      const [from, to] = [up.at(base), up.at((base += part))];
      picture.append(svg("rect", { x: left + (rank + 0.08) * wide, width: wide * 0.84, y: to, height: Math.max(0, from - to), fill: PARTS[at] }, svg("title", {}, told)));
    });
    if (rank % every === 0) picture.append(text(rank, left + (rank + 0.5) * wide, bottom + 18, { "text-anchor": "middle" }));
  });
  names.forEach((name, at) => picture.append(svg("rect", { x: right + 14, y: top + 22 * at, width: 14, height: 14, fill: PARTS[at] }), text(name, right + 34, top + 12 + 22 * at)));
  picture.append(text("rank", right, bottom + 18));
  root.append(picture);
}

/** {title, x, y, unit, values: rows of numbers, began: when columns did, in seconds}: dark cells are the largest. */
function heat(root, { title, x, y, unit, values, began }) {
  const { most, least } = ends(values.flat());
  const canvas = element("canvas", { role: "img", "aria-label": title }), told = element("p", { class: "keys" }, "Point at a cell to read it.");
  const size = values.length, across = values[0].length, left = 76, tell = UNITS[unit];
  const column = (at) => (began ? UNITS.seconds(began[at]) : at);
  root.append(element("h3", {}, title), canvas, told);
  const high = Math.max(4, Math.min(26, 380 / size));
  const geometry = () => ({ wide: Math.min(72, (canvas.clientWidth - left - 10) / across) });
  function draw() {
    const ratio = window.devicePixelRatio || 1, pen = canvas.getContext("2d"), { wide } = geometry(), bottom = size * high;
    canvas.style.height = `${bottom + 42}px`;
    canvas.width = canvas.clientWidth * ratio;
    canvas.height = (bottom + 42) * ratio;
    pen.scale(ratio, ratio);
    values.forEach((row, rank) => row.forEach((value, at) => {
      const share = most > least ? (value - least) / (most - least) : 0;
      pen.fillStyle = `rgb(${[247 - 247 * share, 247 - 133 * share, 247 - 69 * share].map(Math.round)})`;
      pen.fillRect(left + at * wide, rank * high, wide - (wide > 5), high - (high > 6));
      const label = tell(value), size = Math.min(14, (wide - 6) / (0.6 * label.length));
      if (size > 8 && high > 14) write(pen, label, left + (at + 0.5) * wide, (rank + 0.5) * high, size, share > 0.6 ? "white" : INK);
    }));
    for (let rank = 0; rank < size; rank += Math.ceil(14 / high)) write(pen, `${y} ${rank}`, left - 8, (rank + 0.5) * high, 14, FAINT, "right");
    for (let at = 0; at < across; at += Math.ceil(64 / wide)) write(pen, column(at), left + (at + 0.5) * wide, bottom + 12, 14, FAINT);
    write(pen, x, left, bottom + 30, 14, FAINT, "left");
  }
  canvas.addEventListener("pointermove", (event) => {
    const at = Math.floor((event.offsetX - left) / geometry().wide), rank = Math.floor(event.offsetY / high);
    if (values[rank]?.[at] !== undefined) told.textContent = `${y} ${rank}, ${x} ${column(at)}: ${tell(values[rank][at])}`;
  });
  new ResizeObserver(draw).observe(canvas);
}
