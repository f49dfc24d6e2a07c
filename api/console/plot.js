// Live plots of the load. They begin when the page is opened: Prometheus keeps the history.

import { useRef } from "./vendor/hooks.js";
import { count, duration, latency, rate } from "./format.js";
import { Card, html } from "./widgets.js";

// The plots show at first so much time, and at most so much.
const [FIRST_MS, WINDOW_MS] = [10000, 180000];
// Samples that are further apart are not joined.
const GAP_MS = 7000;
const [WIDTH, HEIGHT] = [300, 70];

const SERIES = [
  ["IOPS", (load) => load.iops, count],
  ["Throughput", (load) => load.read_bytes_per_second + load.write_bytes_per_second, rate],
  ["Latency", (load) => load.latency_us, latency],
];

export const isWaiting = ({ waiting_ms }) => waiting_ms >= 1000;

function Plot({ name, samples, value, format }) {
  const last = samples.at(-1);
  const known = samples.filter(({ load }) => value(load) !== null);
  const peak = Math.max(0, ...known.map(({ load }) => value(load)));
  const span = Math.max(FIRST_MS, last.at - samples[0].at);
  const x = ({ at }) => WIDTH * (1 - (last.at - at) / span);
  const y = ({ load }) => HEIGHT - 1 - (HEIGHT - 6) * (value(load) / peak || 0);

  const calm = last.load.volumes.some(isWaiting) ? "guests wait" : "idle";

  const runs = [];
  known.forEach((sample, at) => {
    if (!at || sample.at - known[at - 1].at > GAP_MS) runs.push([]);
    runs.at(-1).push(sample);
  });
  const line = (run) => `M${run.map((sample) => `${x(sample)} ${y(sample)}`).join("L")}`;
  const area = (run) => `${line(run)}V${HEIGHT}H${x(run[0])}Z`;

  return html`
    <figure class="plot">
      <figcaption>${name}<strong>${value(last.load) === null ? "–" : format(value(last.load))}</strong></figcaption>
      <svg viewBox="0 0 ${WIDTH} ${HEIGHT}" preserveAspectRatio="none" aria-hidden="true">
        <path class="area" d=${runs.map(area).join("")} />
        <path class="line" d=${runs.map(line).join("")} />
      </svg>
      <small><span>last ${duration(span / 1000)}</span><span>${peak ? `peak ${format(peak)}` : calm}</span></small>
    </figure>`;
}

// `poll` is one of /load.
export function LoadCard({ poll }) {
  const history = useRef([]);
  if (poll.data && !(history.current.at(-1)?.at >= poll.at)) {
    const recent = history.current.filter(({ at }) => poll.at - at <= WINDOW_MS);
    history.current = [...recent, { at: poll.at, load: poll.data }];
  }

  const plot = ([name, value, format]) => html`<${Plot} samples=${history.current} ...${{ name, value, format }} />`;
  return html`<${Card} title="Load" poll=${poll}>${() => html`<div class="plots">${SERIES.map(plot)}</div>`}<//>`;
}
