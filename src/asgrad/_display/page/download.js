// Buttons that save a chart as it is shown, as an SVG or PNG file.
function addDownloads(figure) {
  const row = Object.assign(document.createElement("div"), { className: "download" });
  const title = figure.querySelector("figcaption").textContent;
  for (const format of ["svg", "png"]) {
    const button = Object.assign(document.createElement("button"), { type: "button", textContent: `Download ${format.toUpperCase()}` });
    button.setAttribute("aria-label", `${button.textContent}: ${title}`);
    button.addEventListener("click", () => download(figure, title, format));
    row.append(button);
  }
  figure.querySelector("details").before(row);
}

async function download(figure, title, format) {
  await show(figure);
  const plot = figure.querySelector(".plot");
  // The page's legend and background are not part of the chart, so the file needs its own.
  const data = structuredClone(plot.data).map((item) => ({ showlegend: Boolean(item.meta && item.name), ...item }));
  const layout = { ...structuredClone(plot.layout), showlegend: true, paper_bgcolor: getComputedStyle(document.body).backgroundColor };
  const filename = title.replace(/[^\p{L}\p{N}]+/gu, "-").slice(0, 60).replace(/^-|-$/g, "") || "figure";
  await Plotly.downloadImage({ data, layout }, { format, filename, width: 900, height: plot.clientHeight, scale: format === "png" ? 3 : 1 });
}
