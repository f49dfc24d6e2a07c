// Plots: the load since the page was opened, and the history that the metadata servers keep.

import { useRef, useState } from "./vendor/hooks.js";
import { usePoll } from "./api.js";
import { bytes, count, duration, latency, rate } from "./format.js";
import { Card, Empty, html } from "./widgets.js";

// The live plots show at first so much time, and at most so much.
const [FIRST_MS, WINDOW_MS] = [10000, 180000];
// Live samples that are further apart are not joined.
const GAP_MS = 7000;
const MINUTE_MS = 60000;
// The history has so many samples at most.
const HISTORY_SAMPLES = 360;
const PERIODS = { Hour: 60, Day: 1440, Week: 10080 };
const [WIDTH, HEIGHT] = [300, 70];

const SERIES = [
  ["IOPS", (load) => load.iops, count],
  ["Throughput", (load) => load.read_bytes_per_second + load.write_bytes_per_second, rate],
  ["Latency", (load) => load.latency_us, latency],
];
const SPACE = ["Space used", (sample) => (sample.usable_bytes === null ? null : sample.used_bytes), bytes];

export const isWaiting = ({ waiting_ms }) => waiting_ms >= 1000;

// Shows the time `span` before `end`. `calm` is said in place of a peak of 0.
function Plot({ series: [name, value, format], samples, end, span, gap, calm }) {
  const last = samples.at(-1);
  const known = samples.filter(({ load }) => value(load) !== null);
  const peak = Math.max(0, ...known.map(({ load }) => value(load)));
  const x = ({ at }) => WIDTH * (1 - (end - at) / span);
  const y = ({ load }) => HEIGHT - 1 - (HEIGHT - 6) * (value(load) / peak || 0);

  const runs = [];
  known.forEach((sample, at) => {
    if (!at || sample.at - known[at - 1].at > gap) runs.push([]);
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

const plots = (all, shared) => html`<div class="plots">${all.map((series) => html`<${Plot} series=${series} ...${shared} />`)}</div>`;

// `poll` is one of /load.
export function LoadCard({ poll }) {
  const history = useRef([]);
  if (poll.data && !(history.current.at(-1)?.at >= poll.at)) {
    const recent = history.current.filter(({ at }) => poll.at - at <= WINDOW_MS);
    history.current = [...recent, { at: poll.at, load: poll.data }];
  }

  function content({ volumes }) {
    const [samples, end] = [history.current, history.current.at(-1).at];
    const calm = volumes.some(isWaiting) ? "guests wait" : "idle";
    return plots(SERIES, { samples, end, span: Math.max(FIRST_MS, end - samples[0].at), gap: GAP_MS, calm });
  }
  return html`<${Card} title="Load" poll=${poll}>${content}<//>`;
}

export function HistoryCard() {
  const [minutes, setMinutes] = useState(PERIODS.Day);
  const poll = usePoll("/history", { minutes }, MINUTE_MS / 2);
  const buttons = Object.entries(PERIODS).map(([name, period]) => html`
    <button aria-pressed=${period === minutes} onClick=${() => setMinutes(period)}>${name}</button>`);

  function content({ samples, now_unix_ms }) {
    if (!samples.length) return html`<${Empty} title="No history yet">The metadata leader adds a sample each minute.<//>`;
    return plots([...SERIES, SPACE], {
      samples: samples.map((load) => ({ at: load.unix_ms, load })),
      end: now_unix_ms,
      span: minutes * MINUTE_MS,
      gap: 2.5 * MINUTE_MS * Math.ceil(minutes / HISTORY_SAMPLES),
      calm: "",
    });
  }
  return html`<${Card} title="History" poll=${poll} actions=${buttons}>${content}<//>`;
}
