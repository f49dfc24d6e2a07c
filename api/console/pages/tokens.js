// Tokens, and logins to this console.

import { change, path, usePages } from "../api.js";
import { Action } from "../dialog.js";
import { command, flag, parseCount, time } from "../format.js";
import { Badge, Card, Code, Page, Table, html, none } from "../widgets.js";

const add = () => ({
  title: "Add a token",
  fields: [
    { name: "name", label: "Name" },
    { name: "role", label: "Role", options: ["viewer", "operator", "admin", "signer", "scraper"],
      hint: "A viewer looks. An operator also changes volumes, snapshots and backups. An admin does everything. A signer only lets hosts join as gateways. A scraper only reads metrics." },
    { name: "prefix", label: "Prefix", placeholder: "team-a/", optional: true, hint: "Keeps an operator to the volumes whose names begin so. A signer needs it, for its hosts." },
    { name: "tenant", label: "Tenant", optional: true, hint: "Keeps the token to that tenant's volumes, or a signer to its hosts." },
    { name: "days", label: "Valid for days", optional: true },
  ],
  command: ({ name, role, prefix, tenant, days }) =>
    command("token add", name || "NAME", "--role", role, flag("--prefix", prefix), flag("--tenant", tenant), flag("--valid", days && `${days}d`)),
  async run({ name, role, prefix, tenant, days }) {
    const seconds = days ? 86400 * parseCount(days) : null;
    const { token } = await change("POST", "/tokens", { name, role, prefix: prefix || null, tenant: tenant || null, seconds });
    return { show: html`<p>Copy the token now. It can not be shown again.</p><${Code} text=${token} />` };
  },
});

const revoke = ({ name }) => ({
  title: `Revoke ${name}`,
  text: "Whatever uses it stops working within two seconds.",
  confirm: name,
  command: () => command("token rm", name),
  run: () => change("DELETE", path`/tokens/${name}`),
});

const COLUMNS = [
  ["Name", (row) => html`<strong>${row.name}</strong>`],
  ["Role", (row) => html`<${Badge} tone=${row.role === "admin" ? "info" : ""}>${row.role}<//>`],
  ["Prefix", (row) => row.prefix || none],
  ["Created", (row) => time(row.created_unix_ms), "tight"],
  ["Expires", (row) => (row.expires_unix_ms ? time(row.expires_unix_ms) : "never"), "tight"],
  ["", (row) => html`<span class="actions small"><${Action} label="Revoke" role="admin" kind="danger" of=${() => revoke(row)} /></span>`],
];

export function Tokens() {
  const poll = usePages("/tokens", {}, 6000);
  return html`
    <${Page} title="Tokens" actions=${html`<${Action} label="Add token" role="admin" kind="primary" of=${add} />`}>
      <${Card} title="Tokens and logins" poll=${poll}>
        ${({ items }) => html`<${Table} columns=${COLUMNS} rows=${items} id=${(row) => row.name + row.created_unix_ms} />`}
      <//>
    <//>`;
}
