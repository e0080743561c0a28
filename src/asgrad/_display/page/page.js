// Draws the charts and handles the controls.
const root = document.documentElement;
const charts = new Map(); // figure → { views, key, range: zoomed x-range, fullRange }

async function decompress(id) {
  const stream = new Blob([decodeBase64(document.getElementById(id).textContent)]).stream().pipeThrough(new DecompressionStream("deflate"));
  return new Response(stream).text();
}

// Replaces black with the text color, which is light in the dark theme.
function applyTextColor(trace, ink) {
  const black = (color) => (color === "#000000" ? ink : color);
  const faint = ink.replace("rgb(", "rgba(").replace(")", ",0.14)");
  const themed = { ...trace };
  if (trace.line) themed.line = { ...trace.line, color: black(trace.line.color) };
  if (trace.type === "bar") themed.marker = { ...trace.marker, color: black(trace.marker.color) };
  if (trace.fillcolor) themed.fillcolor = trace.fillcolor === "rgba(0,0,0,0.14)" ? faint : black(trace.fillcolor);
  return themed;
}

// Labels a logarithmic axis with full numbers, such as 3, 10, 30, that do not overlap.
function spaceLogTicks(original, data, axis, size) {
  if (original?.type !== "log" || original.tickvals) return original;
  const values = data.flatMap((item) => item[axis] ?? []).filter((value) => value > 0).map(Math.log10);
  const [low, high] = original.range ?? [values.reduce((a, b) => Math.min(a, b), Infinity), values.reduce((a, b) => Math.max(a, b), -Infinity)];
  const titled = { ...original, title: { ...original.title, standoff: 12 }, automargin: true }; // labels with exponents are taller
  if (!(high - low > 0.7)) return titled; // Plotly spaces the ticks of a short range evenly
  const decade = Math.max(size, 60) / (high - low), stride = Math.ceil(50 / decade), isPlain = low > -4 && high < 5;
  const steps = high - low < 1.6 ? [1, 2, 5] : decade < 100 ? [1] : [1, 3];
  const tickvals = [], ticktext = [];
  for (let power = stride * Math.floor(low / stride - 5); power < high + 5; power += stride) { // a target can extend the axis
    for (const step of steps) {
      tickvals.push(Number(`${step}e${power}`));
      ticktext.push(isPlain ? `${tickvals.at(-1)}` : `${step > 1 ? `${step}×` : ""}10<sup>${power}</sup>`.replace("-", "−"));
    }
  }
  return { ...titled, tickvals, ticktext };
}

// Returns the y-range that neighboring charts share, for a linear or logarithmic axis.
function sharedRange(extents, type) {
  if (!extents?.[type]) return {};
  const [low, high] = type === "log" ? extents.log.map(Math.log10) : extents.linear;
  const margin = 0.05 * (high - low || Math.abs(high) || 1);
  return { range: [low - margin, high + margin], autorange: false };
}

function selectedOptions(section, scale) {
  const all = [...section.querySelectorAll("[data-switch]")];
  return all.filter((item) => (item.dataset.switch === "scale") === scale && (item.type !== "radio" || item.checked))
    .map((item) => item.value).join(" ");
}

async function draw(figure) {
  const chart = charts.get(figure);
  if (!chart.isShown) return; // charts are drawn when they approach the viewport
  const section = figure.closest("section"), plot = figure.querySelector(".plot");
  const key = selectedOptions(section, false), scale = selectedOptions(section, true);
  const view = chart.views[key];
  if (chart.key !== key) {
    if (view.gantt && chart.key === undefined) chart.range = openingRange(view.gantt);
    const end = view.gantt?.end; // keep the zoom between methods, but not between axes
    Object.assign(chart, { key, range: chart.range?.[1] <= end ? chart.range : null, fullRange: end ? [0, end] : null });
    for (const table of figure.querySelectorAll("[data-view]")) table.hidden = table.dataset.view !== key;
    plot.setAttribute("aria-label", view.alt);
    addWindowButtons(figure, view.gantt?.windows ?? []);
  }
  const { color: ink, backgroundColor: paper } = getComputedStyle(document.body), line = getComputedStyle(section).borderTopColor;
  const { data, layout, note } = view.gantt ? ganttFigure(view.gantt, chart.range, { ink, paper }) : view;
  const hidden = new Set([...section.querySelectorAll('[aria-pressed="false"]')].map((item) => item.dataset.method));
  const axis = { exponentformat: "power", gridcolor: line, linecolor: line, zerolinecolor: line };
  const thinTicks = (original) => { // keep as many labels as fit
    const isMap = data.some((item) => item.type === "heatmap"), width = plot.clientWidth - (isMap ? 220 : 0);
    const stride = Math.ceil(((isMap ? 13 : 28) * (original.tickvals?.length ?? 0)) / Math.max(width, 60));
    return stride > 1 ? { ...original, tickvals: original.tickvals.filter((_, i) => i % stride === 0), ticktext: original.ticktext.filter((_, i) => i % stride === 0) } : original;
  };
  // Method names on the left shorten the x-axis.
  const names = data.filter((item) => item.orientation === "h").flatMap((item) => item.y).flatMap((name) => `${name}`.split("<br>"));
  const length = plot.clientWidth - names.reduce((longest, name) => Math.max(longest, 8 * name.length), 150);
  const canDrag = figure.hasAttribute("data-zooms") && !matchMedia("(pointer: coarse)").matches;
  const yaxis = { ...layout.yaxis, ...sharedRange(view.extents, scale || layout.yaxis?.type), ...(scale && { type: scale }) };
  const xaxis = { ...thinTicks(layout.xaxis), ...(chart.range && { range: [...chart.range] }) };
  const shown = data.filter((item) => !hidden.has(item.meta));
  if (note) figure.querySelector(".note").textContent = note;
  await Plotly.react(plot, data.map((item) => ({ ...applyTextColor(item, ink), visible: !hidden.has(item.meta) })), {
    showlegend: false, paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)",
    font: { color: ink, family: "system-ui, sans-serif", size: 13 },
    hoverlabel: { namelength: -1, bgcolor: paper, font: { color: ink } },
    margin: { l: 64, r: 14, t: 10, b: 50 }, dragmode: canDrag ? "zoom" : false,
    ...layout,
    xaxis: { ...axis, ...spaceLogTicks(xaxis, shown, "x", length) },
    yaxis: { ...axis, ...spaceLogTicks(yaxis, shown, "y", 1.6 * plot.clientHeight), fixedrange: true },
  }, { displayModeBar: false, responsive: true, doubleClick: false, showTips: false });
  chart.fullRange ??= [...plot.layout.xaxis.range];
}

function bindControls() {
  const redraw = (section) => [...section.querySelectorAll("figure")].forEach(draw);
  const theme = document.getElementById("theme"), dark = matchMedia("(prefers-color-scheme: dark)");
  const isDark = () => (root.dataset.theme ? root.dataset.theme === "dark" : dark.matches);
  const paint = () => {
    theme.textContent = isDark() ? "Light theme" : "Dark theme";
    redraw(document);
  };
  theme.hidden = false;
  theme.textContent = isDark() ? "Light theme" : "Dark theme";
  theme.addEventListener("click", () => {
    root.dataset.theme = isDark() ? "light" : "dark";
    paint();
  });
  dark.addEventListener("change", paint);
  for (const fold of document.querySelectorAll(".fold")) {
    fold.addEventListener("toggle", () => fold.open && fold.querySelectorAll("figure").forEach(refresh));
  }
  document.addEventListener("change", ({ target }) => target.dataset.switch && redraw(target.closest("section")));
  for (const name of document.querySelectorAll("[data-method]")) {
    name.addEventListener("click", () => {
      name.setAttribute("aria-pressed", name.getAttribute("aria-pressed") === "false");
      redraw(name.closest("section"));
    });
  }
}

async function start() {
  const [library, figures] = await Promise.all(["library", "figures"].map(decompress));
  document.head.append(Object.assign(document.createElement("script"), { textContent: library }));
  for (const [id, views] of Object.entries(JSON.parse(figures))) {
    const figure = document.getElementById(id);
    charts.set(figure, { views });
    if (figure.hasAttribute("data-zooms")) addZoom(figure);
    addDownloads(figure);
  }
  bindControls();
  const observer = new IntersectionObserver((entries) => {
    for (const { target } of entries.filter((item) => item.isIntersecting)) {
      observer.unobserve(target);
      show(target);
    }
  }, { rootMargin: "400px" });
  for (const figure of charts.keys()) observer.observe(figure);
  bindPrinting();
}

// Prints all charts in the light theme, including those of folded sections.
function bindPrinting() {
  let original, closed = [];
  const drawAll = () => [...charts.keys()].forEach(refresh);
  addEventListener("beforeprint", () => {
    original = root.dataset.theme;
    root.dataset.theme = "light";
    closed = document.querySelectorAll(".fold:not([open])");
    for (const fold of closed) fold.open = true;
    drawAll();
  });
  addEventListener("afterprint", () => {
    if (original) root.dataset.theme = original;
    else delete root.dataset.theme;
    drawAll();
    for (const fold of closed) fold.open = false;
  });
}

function refresh(figure) {
  return charts.get(figure).isShown ? draw(figure) : show(figure);
}

async function show(figure) {
  if (charts.get(figure).isShown) return;
  charts.get(figure).isShown = true;
  await draw(figure);
  const plot = figure.querySelector(".plot");
  plot.on("plotly_relayout", (change) => {
    if ("xaxis.range[0]" in change) zoomTo(figure, change["xaxis.range[0]"], change["xaxis.range[1]"]);
  });
  plot.on("plotly_doubleclick", () => zoomTo(figure, -Infinity, Infinity));
  figure.dataset.drawn = "";
}

start().catch((error) => {
  document.getElementById("error").textContent = `The charts could not be drawn (${error}). All numbers are in the tables.`;
  throw error;
});
