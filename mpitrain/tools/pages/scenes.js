// What can be drawn at any moment: an algorithm's chunks, a gossip's values, a pipeline's stages, a program's messages.
//
// A scene has `stops(clock)`, the moments at which a step ends; `draw(pen, width, clock, now)`; `table(clock)`; and the
// program of each rank. `fit(height)` gives it room; on a page it has a `wish` for so many pixels, besides its `margins`.
// `clock` is "rounds" or "time"; time is in microseconds, for `nbytes` of data.

/** Steps and messages of a film, by either clock. */
class Scene {
  constructor(film) {
    this.film = film;
    this.size = film.size;
    this.programs = film.programs.map((program) => program.map(([round, time, line, text, writes]) => ({ round, time, line, text, writes })));
    this.messages = film.messages.map(([from, to, step, row, target, count, left, leftTime, came, cameTime, joined]) => ({ from, to, step, row, target, count, left, leftTime, came, cameTime, joined }));
    this.of(1 << 20);
  }

  /** Times are those of data of so many bytes. */
  of(nbytes) {
    this.nbytes = this.film.collective === "barrier" ? 1 : nbytes; // a barrier sends only its token
    this.known = {};
  }

  /** What is computed once for each clock and size. */
  once(name, make) {
    return (this.known[name] ??= make());
  }

  get clocks() {
    return this.film.times.length ? ["rounds", "time"] : ["rounds"];
  }

  /** The highest of its lines. */
  time(number) {
    return Math.max(...this.film.times[number].map(([a, b]) => a + b * this.nbytes));
  }

  /** When each of a rank's steps ends. */
  ends(rank, clock) {
    return this.once(`ends ${clock} ${rank}`, () => this.programs[rank].map(({ round, time }) => (clock === "rounds" ? round : this.time(time))));
  }

  stops(clock) {
    return this.once(`stops ${clock}`, () => {
      const last = this.film.fault ? this.film.fault.round : Infinity;
      const ends = this.programs.flatMap((_, rank) => this.ends(rank, clock)).filter((end) => end <= last);
      const sorted = [...new Set(ends)].sort((a, b) => a - b).filter((end, at, all) => !at || end - all[at - 1] > 1e-9 * end);
      return sorted.length ? sorted : [0];
    });
  }

  /** The number of the step that a rank is in. */
  current(rank, clock, now) {
    const ends = this.ends(rank, clock);
    return Math.min(upTo(ends, now - 1e-9 * (now || 1)), ends.length - 1);
  }

  program(rank) {
    return this.programs[rank].map(({ round, line, text }) => ({ when: round, line, text }));
  }

  /** The messages that are on their way, or that have just come, each with the `share` of its way that it has gone. */
  flying(clock, now) {
    const rounds = clock === "rounds";
    const flights = this.once(`flights ${clock}`, () => this.messages.map(({ to, left, leftTime, came, cameTime }) => {
      if (rounds) return [left, came, came];
      const there = this.time(cameTime);
      return [this.time(leftTime), there, this.ends(to, clock).find((end) => end >= there * (1 - 1e-9)) ?? there]; // summed, too
    }));
    return flights.flatMap(([left, came, used], at) => {
      if (now <= left || now > used * (1 + 1e-9)) return [];
      return { ...this.messages[at], waits: now > came && now < used * (1 - 1e-9), share: Math.min(1, (now - left) / (came - left)) };
    });
  }

  /** Until which time each round lasts: the last of its steps. */
  roundEnds() {
    return this.once("round ends", () => {
      const ends = [];
      for (const { round, time } of this.programs.flat()) ends[round] = Math.max(ends[round] ?? 0, this.time(time));
      let latest = 0;
      return Array.from(ends, (end) => (latest = Math.max(latest, end ?? 0)));
    });
  }

  /** Of each round: what the busiest rank sends, what that takes, and in how many messages. */
  table() {
    const rounds = this.stops("rounds").at(-1), sent = [], messages = [];
    for (const { from, count, left, joined } of this.messages) {
      (sent[left + 1] ??= {})[from] = (sent[left + 1][from] ?? 0) + count;
      messages[left + 1] = (messages[left + 1] ?? 0) + (joined ? 0 : 1);
    }
    const ends = this.film.times.length ? this.roundEnds() : null;
    const rows = Array.from({ length: rounds }, (_, at) => {
      const most = Math.max(0, ...Object.values(sent[at + 1] ?? {}));
      const cells = [at + 1, messages[at + 1] ?? 0, bytes((this.nbytes * most) / this.film.chunks)];
      return ends ? [...cells, microseconds(ends[at + 1] - (ends[at] ?? 0))] : cells;
    });
    const head = ["round", "messages", "sends", ...(ends ? ["takes"] : [])];
    const total = ends ? `${microseconds(ends.at(-1) ?? 0)} in all` : "";
    return { head, rows, total };
  }

  row(clock, now) {
    if (clock === "rounds") return Math.ceil(now - 1e-9) - 1;
    return this.roundEnds().findIndex((end, round) => round && end >= now * (1 - 1e-9)) - 1;
  }
}

const MOST_ARROWS = 600, GAP = 24, TOP = 54; // messages that are drawn at one time; pixels between the spaces, and above them
const PART = "#a9d3ee", COMPLETE = "#003f63"; // of a sum: some ranks' data, and those of all
const HIGHEST = 700; // pixels up to which a scene grows, so that the chunks of its rival stay visible
const SENT = "#c24e00"; // messages

/** On the left who sends to whom. On the right every rank a column of chunks, which show whose data they hold. */
class ChunksScene extends Scene {
  constructor(film) {
    super(film);
    const rows = film.rows.reduce((sum, [, count]) => sum + count, 0);
    this.whole = ["allreduce", "reduce", "reduce_scatter", "scan", "exscan", "barrier"].includes(film.collective) ? film.size : 1;
    this.few = film.size <= 8;
    // What each row holds after how many steps.
    this.history = film.start.map((start) => start.map((value) => [[0, value]]));
    this.programs.forEach((program, rank) =>
      program.forEach(({ writes }, number) => writes.forEach(([row, value]) => this.history[rank][row].push([number + 1, value]))),
    );
    this.rows = rows;
    this.margins = TOP + GAP * film.rows.length;
    this.narrowest = film.size > 4 ? 1150 : NARROWEST;
    this.fit(430);
    this.faceLegend = `Below a rank's number are its chunks, from left to right${this.whole > 1 ? ": dark when they hold the data of all" : ""}.`;
  }

  /** A page is to show the picture and its code (page.css); but low rows are hard to read. */
  get wish() {
    return Math.max(screenHeight() / 2 - 210, (this.size <= 4 || (this.few && innerWidth > 1100) ? 17 : 26) * this.rows);
  }

  /** Whether a sum has room for the number of each rank. */
  get spelt() {
    if (this.few) return this.cell / this.size > 8 || this.rowHeight >= 26;
    return this.size <= 10 && this.cell / this.size >= 10 && this.rowHeight > 13;
  }

  get legend() {
    return `On the left, a rank is dark when all its chunks are complete. ${this.chunkLegend}`;
  }

  get chunkLegend() {
    if (this.rowHeight <= 11 || this.cell <= 20) return `${this.whole === 1 ? "The colour of a chunk says whose data it holds" : "The more of a chunk is filled, the more ranks' data it holds"}. Point at it to read whose.`;
    if (this.whole === 1 || this.spelt) return "The numbers in a chunk say whose data it holds.";
    return "The number in a chunk says how many ranks' data it holds. Point at it to read whose.";
  }

  /** Fit the rows into so many pixels, if the chunks stay visible. A byte has one height in all of the `racers`, whose smallest chunk gets no higher than `most`. */
  fit(height, most = 40, racers = [this]) {
    const chunks = Math.max(...racers.map(({ film }) => film.chunks)), copies = Math.max(...racers.map(({ rows, film }) => rows / film.chunks));
    const least = Math.min(5 * chunks, Math.max(HIGHEST, ...racers.map(({ rows }) => 5 * rows)) / copies);
    this.room = height + this.margins;
    this.rowHeight = Math.max(least, Math.min(most * chunks, height / copies)) / this.film.chunks;
  }

  held(rank, row, steps) {
    const history = this.history[rank][row];
    let at = history.length - 1;
    while (history[at][0] > steps) at--;
    return history[at][1];
  }

  layout(width) {
    const cells = this.rows * this.rowHeight + this.margins;
    this.height = Math.max(cells, Math.min(this.room, 420));
    this.shapeWidth = 0.26 * width;
    this.left = this.shapeWidth + 82;
    this.column = (width - this.left) / this.size;
    this.cell = this.column * (this.size <= 4 ? 0.8 : 0.76);
    this.above = (this.height - cells) / 2;
    this.top = this.above + TOP;
    this.tops = [];
    let y = this.top;
    for (const [, count] of this.film.rows) {
      for (let row = 0; row < count; row++) this.tops.push(y + row * this.rowHeight);
      y += count * this.rowHeight + GAP;
    }
    this.bottom = y;
  }

  x(rank) {
    return this.left + (rank + 0.5) * this.column;
  }

  y(row) {
    return this.tops[row] + this.rowHeight / 2;
  }

  /** The rank whose column is at this place. */
  rankAt(x) {
    const rank = Math.floor((x - this.left) / this.column);
    return rank >= 0 && rank < this.size ? rank : null;
  }

  /** What is at this place, in words. */
  describe(x, y) {
    const rank = this.rankAt(x), row = this.tops.findIndex((top) => top <= y && y < top + this.rowHeight);
    const value = rank === null || row < 0 ? -1 : this.held(rank, row, this.done[rank]);
    return value < 0 ? "" : this.film.values[value][0];
  }

  /** A rank's output after so many steps, as a small strip: each chunk a column, as high as it is complete. */
  face(pen, rank, steps, [left, top, width, height]) {
    const count = this.film.chunks, first = this.film.rows[0][0] === "input" ? count : 0, wide = width / count;
    pen.fillStyle = GROUND;
    pen.fillRect(left, top, width, height);
    for (let chunk = 0; chunk < count; chunk++) {
      const value = this.held(rank, first + chunk, steps), share = value < 0 ? 0 : this.film.values[value][1] / this.whole;
      pen.fillStyle = share < 1 ? "#4a9fd0" : COMPLETE;
      pen.fillRect(left + chunk * wide, top + height * (1 - share), wide > 4 ? wide - 1 : wide + 0.3, height * share);
    }
  }

  draw(pen, width, clock, now, chosen) {
    this.layout(width);
    const { film } = this, fault = film.fault, stopped = fault && now >= fault.round;
    let y = this.top;
    for (const [title, count] of film.rows) {
      if (title) write(pen, title, this.shapeWidth + 8, y - 12, 13, INK, "left", "600");
      const every = Math.ceil(16 / this.rowHeight);
      for (let row = 0; row < count; row += every) write(pen, `chunk ${row}`, this.left - 8, y + (row + 0.5) * this.rowHeight, 14.5, INK, "right");
      y += count * this.rowHeight + GAP;
    }
    const done = (this.done = this.programs.map((_, rank) => upTo(this.ends(rank, clock), now * (1 + 1e-9))));
    for (let rank = 0; rank < this.size; rank++) {
      const wrong = stopped && fault.rank === rank;
      if (rank === chosen || wrong) {
        pen.fillStyle = wrong ? "#fdeceb" : "#fff6d9";
        pen.fillRect(this.x(rank) - this.column / 2, this.above + 4, this.column, this.bottom - this.above - 10);
      }
      const name = this.column > 68 ? `rank ${rank}` : this.column > 24 || rank % 4 === 0 ? rank : "";
      write(pen, wrong ? `✗ ${name}` : name, this.x(rank), this.above + 16, this.size <= 10 ? 16 : this.size <= 16 ? 14 : 13, wrong ? WRONG : INK, "center", "600");
      this.tops.forEach((_, row) => this.chunk(pen, this.x(rank), this.y(row), this.held(rank, row, done[rank])));
    }
    this.nodes(pen);
    this.fly(pen, clock, now, chosen, stopped);
    if (stopped) this.explain(pen, fault);
  }

  /** Lines between ranks that do not share a node, where some do. */
  nodes(pen) {
    let first = 0;
    if (Math.max(...this.film.nodes) === 1) return;
    this.film.nodes.forEach((count, node) => {
      const x = this.left + first * this.column;
      pen.fillStyle = INK;
      if (node) pen.fillRect(x - 1, this.above + 4, 2, this.bottom - this.above - 6);
      write(pen, `node ${node}`, x + 6, this.bottom - 12, 14, FAINT, "left");
      first += count;
    });
  }

  /** A cell around a point. */
  chunk(pen, x, y, value) {
    const height = this.rowHeight * (this.rowHeight > 9 ? 0.84 : 0.9), left = x - this.cell / 2, top = y - height / 2;
    pen.fillStyle = GROUND;
    pen.fillRect(left, top, this.cell, height);
    if (value >= 0) {
      const [text, count, ranks] = this.film.values[value], tall = this.rowHeight > 11;
      if (this.whole === 1) {
        const named = this.size <= COLOURS.length, share = ranks[0] / (this.size - 1);
        pen.fillStyle = named ? COLOURS[ranks[0]] : shade(share);
        pen.fillRect(left, top, this.cell, height);
        const pair = this.film.collective === "alltoall" ? text.match(/\d+/g).join("→") : `${ranks[0]}`;
        const size = Math.min(Math.max(11, height * 0.8), this.cell / Math.max(2, 0.7 * pair.length));
        if (tall && size > 8) write(pen, pair, x, y + 1, size, named ? ON_COLOUR[ranks[0]] : share < 0.25 ? "white" : "black", "center", "600");
      } else if (!this.spelt) {
        const complete = count === this.whole, slot = this.cell / this.size;
        pen.fillStyle = complete ? COMPLETE : tall ? PART : "#4a9fd0";
        if (complete || !ranks.length) pen.fillRect(left, top, slot * count, height);
        else for (const of of ranks) pen.fillRect(left + of * slot, top, slot + 0.3, height);
        if (tall && this.cell > 20) write(pen, complete ? "all" : count, x, y + 1, Math.min(16, Math.max(11, height * 0.8)), complete ? "white" : INK, "center", "600");
      } else {
        const lines = this.size > 4 && (height >= 32 || this.cell / this.size <= 8) ? 2 : 1, across = Math.ceil(this.size / lines); // two lines have larger numbers
        const slot = this.cell / across, high = height / lines;
        for (const of of ranks) {
          const [from, above] = [left + (of % across) * slot, top + Math.floor(of / across) * high];
          pen.fillStyle = COLOURS[of];
          pen.fillRect(from + 0.5, above, slot - 1, high);
          if (tall && slot > 8) write(pen, of, from + slot / 2, above + high / 2 + 1, Math.min(Math.max(10, high * 0.9), 1.2 * slot), ON_COLOUR[of], "center", "600");
        }
      }
    }
    const whole = value >= 0 && this.spelt && this.whole > 1 && this.film.values[value][1] === this.whole;
    pen.lineWidth = whole ? 2 : 1;
    pen.strokeStyle = whole ? INK : LINE;
    if (this.rowHeight > 9) pen.strokeRect(left, top, this.cell, height);
  }

  /** The corners of a message's way from its chunks to those of another rank: between the columns, and above them. */
  route({ from, row, to, target, count }) {
    const way = Math.sign(to - from) || 1, gap = (this.column - this.cell) * way, middle = ((count - 1) * this.rowHeight) / 2;
    const shift = (-way * Math.min(count * this.rowHeight, 30)) / 6; // where two exchange
    const [x, y] = [this.x(from) + (way * this.cell) / 2, this.y(row) + middle + shift];
    const [end, goal] = [this.x(to) - (way * this.cell) / 2, this.y(target) + middle + shift];
    const [out, back] = [x + 0.25 * gap, end - 0.55 * gap], lane = this.top - 5 - 5 * (from % 5);
    if (Math.abs(to - from) === 1) return [[x, y], [out, y], [out, goal], [end, goal]];
    return [[x, y], [out, y], [out, lane], [back, lane], [back, goal], [end, goal]];
  }

  /** Draw the messages under way, beside the chunks. Of many, those of one rank stand out. A fault stands alone. */
  fly(pen, clock, now, chosen, stopped) {
    const all = stopped ? [] : this.flying(clock, now), many = all.filter(({ joined }) => !joined).length > this.size;
    const one = chosen ?? all[0]?.from, isOwn = ({ from, to }) => from === one || to === one;
    const routed = all.length > this.size || all.filter(({ from, to }) => Math.abs(to - from) > 1).length > 4 ? all.filter(isOwn) : all;
    for (const message of routed) {
      const corners = this.route(message), [[x, y], [end, goal]] = corners.slice(-2), way = Math.sign(end - x);
      const head = Math.min(9, Math.abs(end - x));
      pen.strokeStyle = pen.fillStyle = SENT;
      pen.lineWidth = 2;
      pen.beginPath();
      for (const corner of [...corners.slice(0, -1), [end - way * head, y]]) pen.lineTo(...corner);
      pen.stroke();
      pen.beginPath();
      for (const corner of [[end, goal], [end - way * head, goal - 5], [end - way * head, goal + 5]]) pen.lineTo(...corner);
      pen.fill();
      const pad = 0.06 * this.rowHeight; // a frame around what is written
      pen.strokeRect(this.x(message.to) - this.cell / 2, this.tops[message.target] + pad, this.cell, message.count * this.rowHeight - 2 * pad);
    }
    const last = this.film.rows[0][0] === "input" ? this.film.chunks : 0, { shapes } = this.film, high = (this.height - 8) / shapes.length;
    const filled = (rank) => {
      const counts = Array.from({ length: this.film.chunks }, (_, chunk) => this.film.values[this.held(rank, last + chunk, this.done[rank])]?.[1] ?? 0);
      return counts.reduce((sum, count) => sum + count, 0) / this.whole / counts.length;
    };
    shapes.forEach((shape, at) => {
      const own = all.filter((message) => (shape.rows?.includes(message.row) ?? true) && (all.length <= MOST_ARROWS || isOwn(message)));
      const shown = own.map((message) => ({ ...message, part: message.count / this.film.chunks, faint: many && all.length > 2 * this.size && !isOwn(message) }));
      drawShape(pen, shape, [4, 4 + at * high, this.shapeWidth - 8, high - 6], shown, filled, chosen);
    });
    if (routed.length < all.length) write(pen, `Between the chunks: only the messages of rank ${one}.`, this.left + this.size * this.column - 4, this.bottom - 12, 14, FAINT, "right");
  }

  /** What is wrong, at the place where it is. */
  explain(pen, fault) {
    for (const [rank, peer, receives] of fault.waits) {
      const known = peer >= 0 && peer < this.size && peer !== rank;
      const x = this.x(rank), end = known ? this.x(peer) : x + this.column / 2;
      arrow(pen, [[x, this.above + 28], [(x + end) / 2, this.above + 62], [end, this.above + 28]], WRONG, 2, receives ? [6, 4] : []);
    }
    if (fault.rows && fault.rank !== null) {
      const [row, count] = fault.rows;
      if (!(row in this.tops)) return;
      pen.strokeStyle = WRONG;
      pen.lineWidth = 4;
      pen.strokeRect(this.x(fault.rank) - this.cell / 2 - 2, this.tops[row], this.cell + 4, count * this.rowHeight);
    }
  }
}

/** Ranks in the shape of their graph, coloured by their values, which come together. */
class GossipScene extends Scene {
  constructor(film) {
    super(film);
    const start = film.start.map(([first]) => film.values[first]);
    this.values = [start]; // by round
    for (let round = 0; round < this.programs[0].length; round++)
      this.values.push(this.programs.map((program, rank) => {
        const written = program[round].writes.findLast(([row]) => row === 0);
        return written ? film.values[written[1]] : this.values[round][rank];
      }));
    this.height = 470;
    this.legend = "The colour of a rank is its value. Arrows are messages.";
    this.faceLegend = "Below a rank's number is its value.";
  }

  /** A rank's value after so many steps, as a small strip. */
  face(pen, rank, steps, [left, top, width, height]) {
    const value = this.values[steps][rank];
    pen.fillStyle = this.colour(value);
    pen.fillRect(left, top, width, height);
    if (height > 12 && width > 34) write(pen, value.toFixed(2), left + width / 2, top + height / 2 + 1, 13, value / (this.size - 1) < 0.25 ? "white" : "black");
  }

  fit() {}

  rankAt(x, y) {
    const rank = this.places.findIndex((place) => Math.hypot(place[0] - x, place[1] - y) <= this.dotRadius);
    return rank < 0 ? null : rank;
  }

  colour(value) {
    return shade(this.size > 1 ? value / (this.size - 1) : 0.5);
  }

  draw(pen, width, clock, now, chosen) {
    const ends = clock === "rounds" ? this.stops(clock) : this.roundEnds().slice(1);
    const round = Math.min(upTo(ends, now * (1 + 1e-9)), this.values.length - 1);
    const begun = round ? ends[round - 1] : 0, part = round < ends.length ? (now - begun) / (ends[round] - begun) : 0;
    const middle = Math.min(width * 0.28, 300), radius = 190, centre = 235;
    const dot = Math.max(7, Math.min(24, (radius * 2.3) / this.size));
    const places = this.film.shapes[0].places.map(([x, y]) => [middle + radius * (2 * x - 1), centre + radius * (2 * y - 1)]);
    Object.assign(this, { places, dotRadius: dot });
    const shown = part > 0 ? round : round - 1; // the round that is going on, or has just ended
    const messages = this.messages.filter(({ left }) => left === shown);
    for (const { from, to } of messages) {
      const [a, b] = [places[from], places[to]], length = Math.hypot(b[0] - a[0], b[1] - a[1]);
      const [dx, dy] = [((b[0] - a[0]) / length) * dot, ((b[1] - a[1]) / length) * dot];
      const path = [[a[0] + dx, a[1] + dy], [(a[0] + b[0]) / 2 + dy * 0.6, (a[1] + b[1]) / 2 - dx * 0.6], [b[0] - dx, b[1] - dy]];
      arrow(pen, path, messages.length > 150 ? "rgba(60,70,80,.25)" : "#7c8792", 1.2);
      if (part <= 0) continue;
      const [x, y] = along(path, smooth(part));
      this.dot(pen, x, y, dot / 3, this.values[round][from]);
    }
    places.forEach(([x, y], rank) => {
      const value = this.values[round][rank];
      this.dot(pen, x, y, dot, value, rank === chosen);
      if (dot > 13) write(pen, value.toFixed(dot > 18 && value < 9.995 ? 2 : 1), x, y + 1, dot * 0.66, value / (this.size - 1) < 0.25 ? "white" : "black", "center", "600");
      const far = Math.hypot(x - middle, y - centre), [dx, dy] = Math.abs(far - radius) < 1 ? [(x - middle) / far, (y - centre) / far] : [-0.7, -0.7];
      if (this.size <= 32 || rank % 4 === 0) write(pen, rank, x + dx * (dot + 13), y + dy * (dot + 13), 13, FAINT);
    });
    this.curves(pen, middle + radius + 110, 30, width - middle - radius - 130, 400, round + Math.max(part, 0));
  }

  dot(pen, x, y, radius, value, chosen = false) {
    disc(pen, x, y, radius, this.colour(value), chosen ? "#d08700" : INK, chosen ? 4 : 1.2);
  }

  /** Every rank's value, round by round. */
  curves(pen, left, top, width, height, now) {
    const rounds = this.values.length - 1, most = Math.max(1, this.size - 1);
    const place = (round, value) => [left + (width * round) / Math.max(1, rounds), top + height * (1 - value / most)];
    write(pen, "value of each rank", left, top - 16, 14, INK, "left", "600");
    write(pen, "rounds", left + width, top + height + 28, 13, FAINT, "right");
    for (const value of [0, most / 2, most]) write(pen, +value.toFixed(1), left - 10, place(0, value)[1], 13, FAINT, "right");
    const every = Math.ceil(rounds / 12) || 1;
    for (let round = 0; round <= rounds; round += every) write(pen, round, place(round, 0)[0], top + height + 12, 13, FAINT);
    pen.strokeStyle = LINE;
    pen.lineWidth = 1;
    pen.strokeRect(left, top, width, height);
    for (let rank = 0; rank < this.size; rank++) {
      pen.strokeStyle = this.colour(rank === (this.size - 1) / 2 ? rank + 0.4 : this.values[0][rank]);
      pen.lineWidth = 1.8;
      pen.beginPath();
      for (let round = 0; round <= Math.ceil(now) && round <= rounds; round++) {
        const before = this.values[Math.max(0, round - 1)][rank], value = this.values[round][rank], at = Math.min(round, now);
        pen.lineTo(...place(at, round > now ? before + (value - before) * (now - round + 1) : value));
      }
      pen.stroke();
    }
  }

  table() {
    const { head, rows, total } = super.table();
    const spread = (values) => Math.max(...values) - Math.min(...values);
    rows.forEach((row, at) => row.push(+spread(this.values[at + 1]).toPrecision(3)));
    return { head: [...head, "spread"], rows, total };
  }
}

/** Stages and what they do at each time; what they do not do is a bubble. */
class PipelineScene {
  constructor(film) {
    this.film = film;
    this.programs = film.programs.map((program) => program.map(([begun, ended, line, kind, microbatch, part, text]) => ({ begun, ended, line, kind, microbatch, part, text })));
    this.size = film.size;
    this.height = 12 + film.size * 46 + 30;
    this.clocks = ["rounds"];
    this.legend = "";
  }

  fit() {}

  of() {}

  static LOOKS = {
    Forward: ["F", "#0072b2", "white"], Backward: ["B", "#e69f00", "black"],
    BackwardInput: ["I", "#e69f00", "black"], BackwardWeights: ["W", "#009e73", "white"],
  };

  rankAt(x, y) {
    const stage = Math.floor((y - 12) / 46);
    return stage >= 0 && stage < this.size ? stage : null;
  }

  stops() {
    return [...new Set(this.programs.flat().map(({ ended }) => ended))].sort((a, b) => a - b);
  }

  current(stage, clock, now) {
    const begins = this.programs[stage].map(({ begun }) => begun);
    return Math.max(0, upTo(begins, now - 1e-9) - 1);
  }

  program(stage) {
    return this.programs[stage].map(({ begun, line, text }) => ({ when: begun, line, text }));
  }

  draw(pen, width, clock, now, chosen) {
    const { film } = this, left = 84, unit = (width - left - 8) / film.end;
    for (let stage = 0; stage < this.size; stage++) {
      const y = 12 + 46 * stage;
      write(pen, `stage ${stage}`, 4, y + 20, 15, INK, "left", stage === chosen ? "700" : "");
      pen.fillStyle = GROUND;
      pen.fillRect(left, y, film.end * unit, 40);
      pen.strokeStyle = "#c6ccd3";
      pen.lineWidth = 1;
      for (let x = left + 8; x < left + film.end * unit; x += 9) {
        pen.beginPath();
        pen.moveTo(x, y);
        pen.lineTo(x - 8, y + 40);
        pen.stroke();
      }
      for (const { begun, ended, kind, microbatch, part } of this.programs[stage]) {
        const [letter, colour, ink] = PipelineScene.LOOKS[kind], wide = (ended - begun) * unit;
        pen.fillStyle = "white";
        pen.fillRect(left + begun * unit + 1, y, wide - 2, 40);
        pen.globalAlpha = begun < now ? 1 : 0.3;
        pen.fillStyle = part % 2 ? "white" : colour;
        pen.fillRect(left + begun * unit + 1, y, wide - 2, 40);
        pen.strokeStyle = colour;
        pen.lineWidth = 3;
        pen.strokeRect(left + begun * unit + 2.5, y + 1.5, wide - 5, 37);
        pen.globalAlpha = 1;
        const size = Math.min(17, wide * 0.5);
        if (size > 6) write(pen, letter + microbatch, left + (begun + ended) * unit / 2, y + 21, size, part % 2 || begun >= now ? INK : ink, "center", "600");
      }
    }
    const x = left + now * unit;
    pen.strokeStyle = WRONG;
    pen.lineWidth = 2;
    pen.beginPath();
    pen.moveTo(x, 4);
    pen.lineTo(x, 12 + 46 * this.size);
    pen.stroke();
    const second = film.parts > 1 ? "  White: the stage's second part." : "";
    const legend = this.programs.flat().some(({ kind }) => kind === "BackwardWeights")
      ? "F: forward  I: gradient of the input  W: gradients of the weights" : "F: forward  B: backward";
    write(pen, `${legend}  Striped: the stage waits.${second}`, left, 12 + 46 * this.size + 16, 14, FAINT, "left");
  }

  /** How long each stage waits, and how many microbatches it keeps. */
  table() {
    const rows = this.programs.map((program, stage) => {
      const busy = program.reduce((sum, { begun, ended }) => sum + ended - begun, 0);
      let kept = 0, most = 0;
      for (const { kind } of program) {
        kept += (kind === "Forward") - (kind === "Backward" || kind === "BackwardWeights");
        most = Math.max(most, kept);
      }
      return [stage, `${Math.round(100 * (1 - busy / this.film.end))} %`, +(most / this.film.parts).toFixed(1)];
    });
    return { head: ["stage", "waits", "microbatches kept"], rows, total: `${Math.round(100 * this.film.idle)} % of the time idle` };
  }

  row() {
    return -1;
  }
}

/** The messages of a program: ranks from left to right, rounds from top to bottom. Their `count` is in bytes. */
class ProgramScene extends Scene {
  constructor(film) {
    super(film);
    this.margins = TOP;
    this.wish = Math.min(80 * film.rounds, screenHeight() / 2 - 150); // the code is to be seen, too
    this.legend = "A message is as thick as its bytes, and has the colour of its call. A red one was not received.";
  }

  of() {
    super.of(1);
  }

  stops() {
    return Array.from({ length: this.film.rounds }, (_, at) => at + 1);
  }

  fit(height) {
    this.rowHeight = Math.max(12, height / this.film.rounds);
    this.height = TOP + this.rowHeight * this.film.rounds;
  }

  rankAt(x) {
    const rank = Math.floor((x - 50) / this.column);
    return rank >= 0 && rank < this.size ? rank : null;
  }

  draw(pen, width, clock, now, chosen) {
    this.column = (width - 50) / this.size;
    const { film } = this, x = (rank) => 50 + (rank + 0.5) * this.column, y = (round) => 36 + round * this.rowHeight;
    for (const round of this.stops()) write(pen, round, 30, y(round - 0.5), Math.min(14, this.rowHeight), FAINT, "right");
    for (let rank = 0; rank < this.size; rank++) {
      pen.fillStyle = rank === chosen ? "#fff6d9" : "white";
      pen.fillRect(x(rank) - this.column / 2, 0, this.column, this.height);
      pen.fillStyle = LINE;
      pen.fillRect(x(rank) - 1, y(0), 2, y(film.rounds) - y(0));
      write(pen, this.column > 68 ? `rank ${rank}` : rank, x(rank), 16, Math.min(15, this.column * 0.7));
    }
    const largest = Math.max(1, ...this.messages.map(({ count }) => count));
    this.messages.forEach(({ from, to, count, left, came }, at) => {
      const start = [x(from), y(left)], end = [x(to), y(came)], share = Math.min(1, (now - left) / (came - left));
      const path = (tip) => [start, [(start[0] + tip[0]) / 2, (start[1] + tip[1]) / 2], tip], thick = 1 + (Math.min(3.5, this.rowHeight / 12) * count) / largest;
      if (share < 1) arrow(pen, path(end), LINE, 1);
      if (share > 0) arrow(pen, path(along(path(end), share)), film.colours[at], thick);
    });
    for (const [rank, round] of film.crosses) if (now >= round) write(pen, "✗", x(rank), y(round), 28, WRONG);
  }
}

const SCENES = { chunks: ChunksScene, gossip: GossipScene, pipeline: PipelineScene, program: ProgramScene };
