// Operates every control of a report and stores the observations in the document.
const errors = [];
for (const kind of ["error", "unhandledrejection", "securitypolicyviolation"]) {
  addEventListener(kind, (event) => errors.push(`${event.message ?? event.reason ?? event.violatedDirective}`));
}
console.error = console.warn = (...args) => errors.push(args.join(" "));

const all = (what, where = document) => [...where.querySelectorAll(what)];
const pause = (time) => new Promise((next) => setTimeout(next, time));
const click = async (control) => {
  control.click();
  await pause(100);
};
const lines = (figure) => all("path.js-line", figure).length;

async function usePage() {
  const figures = all("figure"), [curves] = figures, result = {};
  while (!("drawn" in curves.dataset)) await pause(20);
  for (const control of all(".fold > summary")) await click(control);
  while (!figures.every((figure) => "drawn" in figure.dataset)) await pause(20);
  result.empty = figures.filter((item) => !all(".js-line, .js-fill, .bars path, .heatmaplayer image", item).length).length;

  const boxes = (what, where) => all(what, where).map((item) => item.getBoundingClientRect()).filter((box) => box.width);
  result.covered = figures.filter((item) => {
    const [frame] = boxes("svg.main-svg", item), names = boxes(".xtick text, .ytick text", item);
    const titles = boxes(".xtitle, .ytitle", item);
    return names.some((name) => name.bottom > frame.bottom + 1 || name.left < frame.left - 1 || titles.some((title) =>
      name.left < title.right - 3 && title.left < name.right - 3 && name.top < title.bottom - 3 && title.top < name.bottom - 3));
  }).map((item) => item.querySelector("figcaption").textContent);

  result.axes = [];
  for (const radio of all('[name$="-axis"], [name$="-measure"], [name$="-scale"]')) {
    await click(radio);
    result.axes.push(["x", "y"].map((axis) => curves.querySelector(`.${axis}title`).textContent));
  }
  const before = lines(curves), name = document.querySelector("[data-method]");
  await click(name);
  result.hidden = [name.getAttribute("aria-pressed"), before - lines(curves)];

  await click(all('[name$="-method"]').at(-1));
  const gantt = figures.find((figure) => figure.querySelector(".windows")?.children.length);
  const note = () => gantt.querySelector(".note").textContent;
  result.notes = [note()];
  for (const button of all(".windows button", gantt)) {
    await click(button);
    result.notes.push(note());
  }
  for (const button of all(".zoom > button")) await click(button);

  // Start from the full range, then zoom with the wheel and with a pinch.
  const plot = gantt.querySelector(".plot"), area = plot.querySelector(".nsewdrag").getBoundingClientRect();
  const at = (share) => ({ clientX: area.left + share * area.width, clientY: area.top + 5 });
  const seen = () => plot.layout.xaxis.range.map((value) => value / charts.get(gantt).fullRange[1]);
  const act = async (event) => {
    const wasHandled = !plot.dispatchEvent(event);
    await pause(300);
    result.ranges.push([wasHandled, ...seen()]);
  };
  const wheel = (deltaY, share) => new WheelEvent("wheel", { deltaY, ...at(share), bubbles: true, cancelable: true });
  const touch = (kind, ...shares) => new TouchEvent(kind, {
    touches: shares.map((share, identifier) => new Touch({ identifier, target: plot, ...at(share) })),
    bubbles: true, cancelable: true,
  });
  result.ranges = [];
  await act(wheel(1000, 0.5)); // already zoomed out, so the page scrolls
  await act(wheel(-1000, 0.5));
  await act(wheel(1000, 0.5));
  await act(touch("touchstart", 0.25, 0.5));
  await act(touch("touchmove", 0, 1));
  await act(touch("touchend"));
  await click(all(".zoom > button", gantt).at(-1));
  result.notes.push(note());

  const paper = () => getComputedStyle(document.body).backgroundColor;
  result.paper = [paper()];
  await click(document.getElementById("theme"));
  result.paper.push(paper());
  const ink = () => curves.querySelector(".plot").layout.font.color;
  result.inks = [ink()];
  for (const value of ["beforeprint", "afterprint"]) {
    dispatchEvent(new Event(value));
    await pause(100);
    result.inks.push(ink());
  }
  const labelAxis = (pixels, low, high) => {
    const { tickvals, ticktext } = spaceLogTicks({ type: "log" }, [{ x: [low, high] }], "x", pixels);
    return ticktext.filter((_, i) => low <= tickvals[i] && tickvals[i] <= high);
  };
  result.names = [labelAxis(400, 2, 1500), labelAxis(180, 1e-4, 100), labelAxis(180, 100, 600)];
  result.navigationLines = new Set(all("nav a").map((link) => link.offsetTop)).size;
  // Record the file instead of saving it.
  Plotly.downloadImage = async (figure, options) => (result.download = [options.filename, await Plotly.toImage(figure, options)]);
  await click(curves.querySelector(".download button"));
  while (!result.download) await pause(20);
  result.shared = ["log", "linear"].map((type) => sharedRange({ log: [1, 100], linear: [0, 100] }, type).range);
  result.tables = figures.map((figure) => all("[data-view]:not([hidden])", figure).length);
  result.unreachable = all("button, select, input, summary, a").filter((item) => item.tabIndex < 0).length;
  return result;
}

addEventListener("load", async () => {
  const result = await usePage().catch((error) => errors.push(String(error)));
  document.body.dataset.result = JSON.stringify({ ...result, errors });
});
