// A line chart in SVG. Its legend shows the latest values, or those under the pointer.

import { html, svg, update } from "./dom.js";

/** @typedef {{time: number, [field: string]: number | null}} Point */
/** @typedef {{field: string, label: string, tone: string}} Series */

const LEFT = 48;
const TOP = 6;
const BOTTOM = 130;

/** Returns a round number that is at least `value`, and whose half is round too. @param {number} value */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * ([1, 2, 3, 4, 6, 8].find((factor) => factor * unit >= value) ?? 10);
}

export class Chart {
  /** @type {Point[]} */
  #points = [];
  /** @type {number | null} */
  #pointerX = null;
  #time = html("span", { class: "muted" });
  #legend = html("div", { class: "legend muted" });
  #plot;
  #series;
  #format;

  /**
   * @param {string} title
   * @param {(value: number) => string} format
   * @param {Series[]} series
   */
  constructor(title, format, series) {
    this.#series = series;
    this.#format = format;
    this.#plot = svg("svg", { role: "img", "aria-label": title });
    const heading = html("div", { class: "row" }, html("h3", { class: "grow" }, title), this.#time);
    this.element = html("figure", { class: "card chart" }, heading, this.#legend, this.#plot);
    this.#plot.onpointermove = this.#plot.onpointerleave = (event) => {
      this.#pointerX = event.type === "pointermove" ? event.clientX - this.#plot.getBoundingClientRect().left : null;
      this.draw();
    };
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  draw(points = this.#points) {
    this.#points = points;
    const width = this.#plot.clientWidth - LEFT;
    const last = points.length - 1;
    if (width <= 0 || last < 1) return;
    const highest = Math.max(...points.flatMap((point) => this.#series.map(({ field }) => point[field] ?? 0)));
    const top = ceiling(highest || 1);
    const x = (/** @type {number} */ index) => LEFT + (width * index) / last;
    const y = (/** @type {number} */ value) => BOTTOM - ((BOTTOM - TOP) * value) / top;

    const grid = [0, top / 2, top].flatMap((value) => [
      svg("line", { x1: x(0), x2: x(last), y1: y(value), y2: y(value) }),
      svg("text", { x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" }, value ? highest > 0 && this.#format(value) : "0"),
    ]);
    const times = ["10 min ago", "5 min", "now"].map((label, index) =>
      svg("text", { x: x((index * last) / 2), y: BOTTOM + 17, "text-anchor": ["start", "middle", "end"][index] }, label),
    );
    const paths = this.#series.filter(({ field }) => points.some((point) => point[field])).flatMap(({ field, tone }) => {
      let line = "";
      let area = "";
      // An interval without requests has no latency, and leaves a gap.
      const has = (/** @type {number} */ index) => typeof points[index]?.[field] === "number";
      points.forEach((point, index) => {
        if (!has(index)) return;
        const position = `${x(index)},${y(point[field] ?? 0)}`;
        line += has(index - 1) ? `L${position}` : `M${position}m-1,0h1`;
        area += `${has(index - 1) ? "" : `M${x(index)},${BOTTOM}`}L${position}${has(index + 1) ? "" : `V${BOTTOM}Z`}`;
      });
      return [svg("path", { class: `area ${tone}`, d: area }), svg("path", { class: `series ${tone}`, d: line })];
    });

    const isPointing = this.#pointerX !== null;
    const index = Math.max(0, Math.min(last, Math.round((((this.#pointerX ?? Infinity) - LEFT) / width) * last)));
    const cursor = isPointing && svg("line", { class: "cursor", x1: x(index), x2: x(index), y1: TOP, y2: BOTTOM });
    const note = highest === 0 && svg("text", { x: x(last / 2), y: y(top * 0.72), "text-anchor": "middle" }, "No requests");
    update(this.#plot, ...grid, ...times, ...paths, cursor, note);
    update(this.#time, isPointing && new Date(points[index].time * 1000).toLocaleTimeString());
    update(this.#legend, ...this.#series.map(({ field, label, tone }) => {
      const value = points[index][field];
      const isUsed = points.some((point) => point[field]);
      return html("span", { class: isUsed ? tone : "" }, html("b", {}, value === null ? "–" : this.#format(value)), label);
    }));
  }
}
