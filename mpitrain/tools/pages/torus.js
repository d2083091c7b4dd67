// A film on its torus: each rank in its place, and each direction of each link with the bytes that it carries.
//
// A torus of one side is a loop. Of more, the last two sides make a plane, and the planes lie beside each other.

const BUSIEST = "#c24e00", IDLE = "#c6ccd3";
const HEADING = 50; // pixels above the ranks

class TorusScene extends Scene {
  /** `usual`: the film's other scene, which knows what the ranks hold. */
  constructor(film, usual) {
    super(film);
    const { shape, ranks, links, routes } = film.torus;
    this.usual = usual;
    this.links = links.map(([from, to, slowness]) => ({ from, to, slowness, broken: slowness === null }));
    for (const message of this.messages) message.route = routes[`${message.from} ${message.to}`] ?? [];
    this.loop = shape.length === 1;
    [this.down, this.across] = this.loop ? [2, Math.ceil(shape[0] / 2)] : shape.slice(-2);
    this.planes = this.loop ? 1 : ranks.length / (this.down * this.across);
    this.narrow = this.planes === 1 && this.across <= 6; // two of them fit beside each other
    this.numbers = new Map(ranks.map((rank, number) => [rank, number]));
    this.margins = HEADING;
    this.wish = this.room = this.loop ? 280 : Math.max(this.planes > 1 ? 480 : 400, 64 * this.down);
    this.narrowest = this.planes > 1 || this.across > 8 ? 1200 : NARROWEST;
    this.legend = `Each link has an arrow for each direction. ${usual.faceLegend}`;
    if (this.planes > 1) this.legend += " Slanted arrows lead to other planes.";
    if (this.links.some(({ slowness }) => slowness > 1)) this.legend += " Dashed links are slow.";
  }

  fit(height) {
    this.room = height;
  }

  /** Place the ranks, as far apart as the room allows, and the arrows between them. */
  layout(width) {
    if (this.laid === `${width} ${this.room}`) return;
    this.laid = `${width} ${this.room}`;
    const edge = this.loop ? 0.3 : this.planes > 1 ? 0.5 : 0.9; // room for the links that wrap around
    const [leastX, leastY] = this.planes > 1 ? [64, 76] : [36, 46]; // between ranks, for the numbers on the links
    const most = Math.max(1, Math.floor(width / (this.across + edge) / leastX));
    const rows = Math.ceil(this.planes / most), columns = Math.ceil(this.planes / rows), wide = width / columns / (this.across + edge);
    const y = Math.min(160, Math.max(this.room / rows / (this.down + edge), Math.min(leastY, 1.2 * wide))), x = Math.min(wide, 2.6 * y);
    this.pitch = [x, y];
    this.box = [Math.min(0.44 * x, 100), Math.min(0.44 * y, 56, 0.44 * x)];
    this.letters = Math.min(15, Math.max(11, Math.min(x / 7, y / 4)));
    this.height = HEADING + rows * (this.down + edge) * y;
    const left = (width - columns * (this.across + edge) * x) / 2, count = this.numbers.size;
    const [planeWidth, planeHeight] = [(this.across + edge) * x, (this.down + edge) * y];
    this.frames = Array.from({ length: this.planes }, (_, plane) => [left + (plane % columns) * planeWidth, HEADING + Math.floor(plane / columns) * planeHeight, planeWidth, planeHeight]);
    this.places = new Map([...this.numbers].map(([rank, number]) => {
      const plane = Math.floor(number / (this.down * this.across)), row = Math.floor(number / this.across) % this.down;
      const back = count - this.across > 1 ? ((count - 1 - number) * (this.across - 1)) / (count - this.across - 1) : (this.across - 1) / 2;
      const column = this.loop && row ? back : number % this.across;
      return [rank, { plane, row, column, x: this.frames[plane][0] + (column + (1 + edge) / 2) * x, y: this.frames[plane][1] + (row + (1 + edge) / 2) * y }];
    }));
    const slanted = new Map();
    for (const link of this.links) link.arrows = this.arrows(link, slanted);
  }

  /** A link's arrow, or the two ends of one that wraps around. `slanted` counts each rank's links to other planes. */
  arrows({ from, to }, slanted) {
    const [a, b] = [this.places.get(from), this.places.get(to)], [x, y] = this.pitch;
    const [right, down] = [b.column - a.column, b.row - a.row];
    if (a.plane !== b.plane) {
      const count = slanted.get(from) ?? 0, [dx, dy] = [[1, -1], [-1, 1], [1, 1], [-1, -1]][count % 4], skew = 6 * Math.floor(count / 4);
      slanted.set(from, count + 1);
      const corner = [a.x + (dx * this.box[0]) / 2, a.y + (dy * this.box[1]) / 2], tip = [corner[0] + dx * (10 + skew), corner[1] + dy * (14 - skew)];
      return [{ path: [corner, [(corner[0] + tip[0]) / 2, (corner[1] + tip[1]) / 2], tip], label: [tip[0] + dx * 10, tip[1] + dy * 3], align: "center" }];
    }
    const apart = Math.abs(this.numbers.get(from) - this.numbers.get(to));
    if (this.loop ? apart === 1 || apart === this.numbers.size - 1 : Math.abs(right) + Math.abs(down) === 1) return [this.between(a, b, true, true)];
    const wraps = !this.loop && ((!down && Math.abs(right) === this.across - 1) || (!right && Math.abs(down) === this.down - 1));
    if (!wraps) return [this.between(a, b, true, true, 0.6 * y)]; // a link that was added
    const beyond = (place, way) => ({ x: place.x - way * Math.sign(right) * Math.min(0.66 * x, this.box[0] / 2 + 60), y: place.y - way * Math.sign(down) * 0.66 * y });
    const [out, into] = [beyond(a, 1), beyond(b, -1)];
    const name = { rank: to, x: out.x - Math.sign(right) * 14, y: out.y - Math.sign(down) * 10 };
    return [{ ...this.between(a, out, true, false), name }, { ...this.between(into, b, false, true), label: null }];
  }

  /** An arrow that keeps to the right of the line from a to b, and stays outside the boxes at its ends. */
  between(a, b, leavesBox, meetsBox, bend = 0) {
    const length = Math.hypot(b.x - a.x, b.y - a.y), [dx, dy] = [(b.x - a.x) / length, (b.y - a.y) / length];
    const inBox = Math.min(this.box[0] / 2 / Math.abs(dx), this.box[1] / 2 / Math.abs(dy)) + 1, aside = Math.min(6, this.box[1] / 5);
    const point = (far, right) => [a.x + dx * far - dy * right, a.y + dy * far + dx * right];
    const [first, last] = [leavesBox ? inBox : 0, length - (meetsBox ? inBox : 0)], middle = (first + last) / 2, level = Math.abs(dx) > Math.abs(dy);
    const path = [point(first, aside), point(middle, aside + 2 * bend), point(last, aside)];
    const back = !level && this.pitch[0] < 100 ? 6 : 0; // so that the numbers of neighbouring columns miss each other
    return { path, label: point(middle + back, aside + bend + (level ? 0.87 : 0.45) * this.letters), align: level ? "center" : dy > 0 ? "right" : "left" };
  }

  rankAt(x, y) {
    const found = [...this.places].find(([, at]) => Math.abs(at.x - x) <= this.box[0] / 2 && Math.abs(at.y - y) <= this.box[1] / 2);
    return found && found[0] < this.size ? found[0] : null;
  }

  /** What is at this place, in words. */
  describe(x, y) {
    const distance = ({ arrows }) => Math.min(...arrows.map(({ path }) => along(path, 0.5)).map((at) => Math.hypot(at[0] - x, at[1] - y)));
    const link = this.links.reduce((a, b) => (distance(b) < distance(a) ? b : a));
    if (distance(link) > 20) return "";
    return `rank ${link.from} → rank ${link.to}: ${link.broken ? "broken" : bytes(this.shownLoads[this.links.indexOf(link)])}`;
  }

  /** The bytes that these messages put on each link. */
  loads(messages) {
    const chunks = this.links.map(() => 0);
    for (const { route, count } of messages) for (const link of route) chunks[link] += count;
    return chunks.map((count) => (count * this.nbytes) / this.film.chunks);
  }

  /** Of each round, the bytes on the link that carries most. */
  peaks() {
    return this.once("peaks", () => {
      const rounds = Array.from({ length: this.stops("rounds").at(-1) }, () => []);
      for (const message of this.messages) rounds[message.left]?.push(message);
      return rounds.map((messages) => ends(this.loads(messages)).most);
    });
  }

  draw(pen, width, clock, now, chosen) {
    this.layout(width);
    const flying = this.flying(clock, now), loads = (this.shownLoads = this.loads(now ? flying : this.messages));
    const most = ends(loads).most, thickest = now ? Math.max(most, ...this.peaks()) : most;
    const longest = ends(loads.map((load, at) => load * this.links[at].slowness)).most;
    const unit = 1024 ** Math.max(0, Math.floor(Math.log2(this.nbytes / 8) / 10)), size = this.letters;
    const when = !now ? "in all rounds together" : clock === "rounds" ? `in round ${Math.ceil(now - 1e-9)}` : "of the messages under way";
    write(pen, `${bytes(unit).slice(2)} on each link, ${when}`, 2, 14, 16, INK, "left", "600");
    const working = this.links.filter(({ broken }) => !broken).length;
    const used = most ? `${loads.filter(Boolean).length} of ${working} links in use; at most ${bytes(most)}. Orange: the busiest.` : "No link is in use.";
    write(pen, used, 2, 35, 14, FAINT, "left");
    pen.strokeStyle = IDLE;
    pen.lineWidth = 1;
    if (this.planes > 1) for (const [x, y, wide, high] of this.frames) pen.strokeRect(x + 2, y + 2, wide - 4, high - 4);
    this.links.forEach(({ arrows, slowness, broken }, at) => {
      const load = loads[at], colour = broken ? WRONG : !load ? IDLE : load * slowness >= longest * (1 - 1e-9) ? BUSIEST : KEY;
      const thick = load ? 1.5 + (Math.min(4.5, this.box[1] / 12) * load) / thickest : 1, value = load / unit;
      for (const { path, label, align, name } of arrows) {
        if (broken) write(pen, "✗", ...along(path, 0.5), size, WRONG);
        else arrow(pen, path, colour, thick, slowness > 1 ? [5, 3] : []);
        if (load && label && this.pitch[0] >= 36) write(pen, value < 10 ? +value.toPrecision(2) : Math.round(value), ...label, size, colour, align, "600");
        if (name && this.planes === 1) write(pen, name.rank, name.x, name.y, size - 1, FAINT);
      }
    });
    for (const [rank, place] of this.places) this.face(pen, rank, place, clock, now, rank === chosen);
    for (const { route, share, joined, from } of flying) {
      if (joined || !route.length || share > 1 - 1e-6) continue;
      const arrows = route.flatMap((link) => this.links[link].arrows), far = share * arrows.length;
      pen.beginPath();
      pen.arc(...along(arrows[Math.floor(far)].path, far % 1), from === chosen ? 6 : 4, 0, 2 * Math.PI);
      pen.fillStyle = from === chosen ? "#ffc933" : "white";
      pen.fill();
      pen.strokeStyle = INK;
      pen.lineWidth = 1.5;
      pen.stroke();
    }
  }

  /** A rank: its number, and below it what it holds. One that only passes messages on is pale. */
  face(pen, rank, { x, y }, clock, now, chosen) {
    const [wide, high] = this.box, [left, top] = [x - wide / 2, y - high / 2], own = rank < this.size, name = Math.max(13, 0.5 * high);
    pen.fillStyle = chosen ? "#ffe9a8" : "white";
    pen.fillRect(left, top, wide, high);
    write(pen, rank, x, own ? top + name / 2 + 1 : y, Math.min(16, name - 1), own ? INK : "#7c8792", "center", own ? "600" : "");
    if (own) this.usual.face(pen, rank, upTo(this.ends(rank, clock), now * (1 + 1e-9)), [left, top + name, wide, high - name]);
    pen.strokeStyle = own ? INK : IDLE;
    pen.lineWidth = chosen ? 2.5 : 1;
    pen.strokeRect(left, top, wide, high);
  }

  table() {
    const { head, rows, total } = this.usual.table();
    return { head: [...head, "fullest link"], rows: rows.map((row, at) => [...row, bytes(this.peaks()[at])]), total };
  }
}
