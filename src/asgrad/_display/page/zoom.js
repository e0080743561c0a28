// Zooming along the x-axis with buttons, the mouse wheel and pinch gestures.
const PAUSE = 300; // ms after the page last scrolled before the wheel zooms a chart
let scrolledAt = -PAUSE;
addEventListener("scroll", () => { scrolledAt = performance.now(); }, { passive: true });

function zoomTo(figure, begin, end) {
  const chart = charts.get(figure), [low, high] = chart.fullRange;
  const width = Math.min(end - begin, high - low);
  const from = Math.min(Math.max(begin, low), high - width);
  chart.range = width < high - low ? [from, from + width] : null;
  return draw(figure);
}

function button(text, label, onClick) {
  const element = document.createElement("button");
  Object.assign(element, { type: "button", textContent: text, title: label, ariaLabel: label });
  element.addEventListener("click", onClick);
  return element;
}

function addZoom(figure) {
  const plot = figure.querySelector(".plot"), bar = document.createElement("div");
  const by = (factor, shift) => () => {
    const { range, fullRange } = charts.get(figure), [begin, end] = range ?? fullRange, width = end - begin;
    const middle = (begin + end) / 2 + shift * width;
    return zoomTo(figure, middle - (factor * width) / 2, middle + (factor * width) / 2);
  };
  bindWheel(figure, plot);
  bindPinch(figure, plot);
  bar.className = "zoom";
  bar.append(
    button("+", "zoom in", by(0.5, 0)), button("−", "zoom out", by(2, 0)),
    button("←", "earlier", by(1, -0.5)), button("→", "later", by(1, 0.5)),
    button("all", "show the full range", () => zoomTo(figure, -Infinity, Infinity)),
    Object.assign(document.createElement("span"), { className: "windows" }),
    Object.assign(document.createElement("span"), { className: "note" }),
  );
  plot.before(bar);
}

// Adds buttons that jump to the windows with individual jobs, unless one window covers the run.
function addWindowButtons(figure, windows) {
  const buttons = windows.length < 2 ? [] : windows.map(({ name, begin, end, row }) =>
    button(name, `zoom to the ${name}`, () => {
      const middle = (begin + end) / 2, half = ((end - begin) / 2) * Math.min(1, (0.8 * MAX_JOBS) / row.length);
      const center = begin === 0 ? half : end === charts.get(figure).fullRange[1] ? end - half : middle;
      return zoomTo(figure, center - half, center + half);
    }));
  figure.querySelector(".windows")?.replaceChildren(...buttons);
}

// Coalesces rapid events: while one frame is drawn, only the latest request is kept.
async function requestZoom(figure, begin, end) {
  const chart = charts.get(figure), isDrawing = chart.pending;
  chart.pending = [begin, end];
  if (isDrawing) return;
  while (chart.pending) {
    const [from, to] = chart.pending;
    await zoomTo(figure, from, to);
    if (chart.pending[0] === from && chart.pending[1] === to) chart.pending = null;
  }
}

function visibleRange(figure) {
  const { pending: next, range, fullRange } = charts.get(figure);
  return next ?? range ?? fullRange;
}

function fractionAt(plot, clientX) { // position along the x-axis, from 0 to 1
  const area = plot.querySelector(".nsewdrag").getBoundingClientRect();
  return Math.min(Math.max((clientX - area.left) / area.width, 0), 1);
}

// The wheel zooms the Gantt chart. Ctrl+wheel or a touchpad pinch zooms any chart.
function bindWheel(figure, plot) {
  plot.addEventListener("wheel", (event) => {
    const { key, views, range } = charts.get(figure), { ctrlKey } = event;
    const isPage = !views[key]?.gantt || performance.now() - scrolledAt < PAUSE;
    const unit = event.deltaMode ? 30 : 1, across = event.deltaX * unit, down = event.deltaY * unit;
    const isSideways = Math.abs(across) > Math.abs(down);
    if (!visibleRange(figure) || (isPage && !ctrlKey) || (!range && (isSideways || down > 0))) return;
    event.preventDefault();
    const [begin, end] = visibleRange(figure), width = end - begin;
    if (isSideways) {
      const shift = (across / plot.clientWidth) * width;
      requestZoom(figure, begin + shift, end + shift);
      return;
    }
    const factor = Math.exp(Math.max(-0.5, Math.min(0.5, down * (ctrlKey ? 0.01 : 0.002))));
    const at = fractionAt(plot, event.clientX), middle = begin + at * width;
    requestZoom(figure, middle - at * factor * width, middle + (1 - at) * factor * width);
  }, { passive: false });
}

// Pinch zoom keeps the points under both fingers fixed.
function bindPinch(figure, plot) {
  let anchors = null;
  const positions = ({ touches }) => [...touches].slice(0, 2).map(({ clientX }) => fractionAt(plot, clientX)).sort((a, b) => a - b);
  const setAnchors = (event) => {
    anchors = null;
    if (event.touches.length < 2 || !visibleRange(figure)) return;
    const [begin, end] = visibleRange(figure);
    anchors = positions(event).map((at) => begin + at * (end - begin));
  };
  for (const kind of ["touchstart", "touchend", "touchcancel"]) plot.addEventListener(kind, setAnchors, { passive: true });
  plot.addEventListener("touchmove", (event) => {
    if (!anchors) return;
    event.preventDefault();
    const [left, right] = positions(event), width = (anchors[1] - anchors[0]) / Math.max(right - left, 0.02);
    requestZoom(figure, anchors[0] - left * width, anchors[0] + (1 - left) * width);
  }, { passive: false });
}
