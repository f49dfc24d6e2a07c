// The routes of the API, drawn from its description.

import { useLoader } from "../api.js";
import { Badge, Card, Code, Facts, Page, html } from "../widgets.js";

const TONES = { get: "good", delete: "bad" };

const load = async () => ({ answer: await (await fetch("openapi.json")).json(), at: 0 });

function Route({ route, method, operation, schemas }) {
  const { summary, parameters = [], requestBody } = operation;
  const body = schemas[requestBody?.content["application/json"].schema.$ref.split("/").at(-1)];
  const row = (name, where, description = "") => [html`<code>${name}</code>`, html`<${Badge}>${where}<//> ${description.replaceAll("`", "")}`];
  const rows = [
    ...parameters.map((it) => row(it.name, it.in, it.description)),
    ...Object.entries(body?.properties ?? {}).map(([name, it]) => row(name, "body", it.description)),
  ];

  return html`
    <details class="route">
      <summary>
        <${Badge} tone=${TONES[method] ?? "info"}>${method.toUpperCase()}<//>
        <code>${route}</code>
        <span class="muted">${summary.replaceAll("`", "")}</span>
      </summary>
      <${Facts} rows=${rows.length ? rows : [["No parameters", ""]]} />
    </details>`;
}

export function Reference() {
  const poll = useLoader(load, "reference", 3600000);
  const base = location.href.split("#")[0];
  const routes = ({ paths, components: { schemas } }) => Object.entries(paths).flatMap(([route, methods]) =>
    Object.entries(methods).map(([method, operation]) => html`<${Route} ...${{ route, method, operation, schemas }} />`));

  return html`
    <${Page} title="API reference" actions=${html`<a href="openapi.json">openapi.json</a>`}>
      <${Code} text=${`curl -H "Authorization: Bearer $TOKEN" ${base}api/v1/volumes`} />
      <${Card} title="Routes" poll=${poll}>${routes}<//>
    <//>`;
}
