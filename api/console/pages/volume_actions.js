// What can be done with volumes and snapshots. dialog.js says what an action is.

import { change, get, make, path } from "../api.js";
import { bytes, command, flag, labelsText, parseCount, parseLabels, parseSize, sizeText } from "../format.js";
import { volumeHash } from "../widgets.js";

const LABELS = { name: "labels", label: "Labels", placeholder: "env=prod,owner=alice", optional: true };
const RULE = { name: "rule", label: "Rule", placeholder: "every 1h keep 24 hourly 7 daily", hint: "“off” ends the schedule." };

// A choice among the names in a list. If that fails or is empty, the name is typed.
async function choice(name, label, route) {
  const items = await get(route).then(({ answer }) => answer.items, () => []);
  return { name, label, ...(items.length ? { options: items.map((it) => it.name) } : { optional: true }) };
}

export const poolField = async (value) => ({ ...(await choice("pool", "Pool", "/pools")), value });

const storeField = () => choice("store", "Store", "/stores");

const patch = (volume, body) => change("PATCH", path`/volumes/${volume.name}`, body);

// A file system is a volume too, so one dialog creates both.
export const createAction = async (prefix, { title, text, subcommand, route }) => ({
  title,
  text,
  fields: [
    { name: "name", label: "Name", value: prefix }, { name: "size", label: "Size", placeholder: "20G" }, await poolField(), LABELS,
    { name: "encrypt", label: "Encrypt it, also if its pool does not", checkbox: true, value: false },
  ],
  command: ({ name, size, pool, labels, encrypt }) =>
    command(subcommand, name || "NAME", size.replaceAll(" ", "") || "SIZE", flag("--pool", pool), flag("--label", labels),
      encrypt ? ["--encrypt"] : []),
  async run({ name, size, pool, labels, encrypt }) {
    const body = { size_bytes: parseSize(size), pool: pool || null, labels: parseLabels(labels), encrypt };
    await make("PUT", route(name), body);
    return { go: volumeHash(name) };
  },
});

export const create = (prefix) => createAction(prefix, {
  title: "Create a volume",
  text: "It takes space only where it is written.",
  subcommand: "volume create",
  route: (name) => path`/volumes/${name}`,
});

export const grow = (volume) => ({
  title: `Grow ${volume.name}`,
  text: `It has ${bytes(volume.size_bytes)} now, and can never shrink. Its users see the new size at once.`,
  fields: [{ name: "size", label: "New size", value: sizeText(volume.size_bytes) }],
  command: ({ size }) => command("volume resize", volume.name, size.replaceAll(" ", "")),
  run: ({ size }) => patch(volume, { size_bytes: parseSize(size, volume.size_bytes) }),
});

export const move = async (volume) => ({
  title: `Move ${volume.name}`,
  text: "It keeps its name, and its guest goes on. Snapshots stay with the old copy: they can be cloned, but not rolled back to.",
  fields: [await poolField(volume.moving?.pool ?? volume.pool),
    { name: "encrypt", label: "Encrypt it", checkbox: true, value: Boolean(volume.key || volume.moving?.encrypted) }],
  command: ({ pool, encrypt }) => command("volume move", volume.name, flag("--pool", pool), encrypt ? ["--encrypt"] : []),
  async run({ pool, encrypt }) {
    if (volume.key && !encrypt) throw new Error("An encrypted volume stays so.");
    if (!volume.moving && (pool || volume.pool) === volume.pool && encrypt === Boolean(volume.key)) {
      throw new Error("Choose another pool, or encrypt it.");
    }
    await change("PUT", path`/volumes/${volume.name}/move`, { pool: pool || null, encrypt });
  },
});

export const cancelMove = (volume) => ({
  title: `Cancel the move of ${volume.name}`,
  text: "The volume stays as it is, and the unfinished copy is deleted.",
  command: () => command("volume move --cancel", volume.name),
  run: () => change("DELETE", path`/volumes/${volume.name}/move`),
});

export const limit = (volume) => ({
  title: `Limits and protection of ${volume.name}`,
  text: "They take effect within two seconds, also for a running guest.",
  fields: [
    { name: "iops", label: "Requests per second", value: String(volume.limits.iops ?? ""), optional: true },
    { name: "bandwidth", label: "Bytes per second", placeholder: "100M", optional: true,
      value: volume.limits.bandwidth_bytes && sizeText(volume.limits.bandwidth_bytes) },
    { name: "isProtected", label: "Protect it against deletion and rollback", checkbox: true, value: volume.protected },
  ],
  command: ({ iops, bandwidth, isProtected }) =>
    command("volume set", volume.name, `iops=${iops || "none"}`, `bandwidth=${bandwidth || "none"}`, `protected=${isProtected}`),
  run: ({ iops, bandwidth, isProtected }) => patch(volume, {
    protected: isProtected,
    limits: {
      iops: iops ? parseCount(iops) : null,
      bandwidth_bytes: bandwidth ? parseSize(bandwidth) : null,
      burst_ms: iops || bandwidth ? volume.limits.burst_ms : null,
    },
  }),
});

export function label(volume) {
  const keys = (text) => text.split(",").map((pair) => pair.split("=")[0].trim());
  const removed = (text) => Object.keys(volume.labels).filter((key) => !keys(text).includes(key));
  return {
    title: `Labels of ${volume.name}`,
    fields: [{ ...LABELS, value: labelsText(volume.labels) }],
    command: ({ labels }) => command("volume label", volume.name, labels, removed(labels).map((key) => `${key}-`)),
    run: ({ labels }) =>
      patch(volume, { labels: { ...Object.fromEntries(removed(labels).map((key) => [key, null])), ...parseLabels(labels) } }),
  };
}

export function remove(volume) {
  const snapshots = volume.snapshots ? "delete" : "";
  return {
    title: `Delete ${volume.name}`,
    text: `This deletes ${bytes(volume.bytes_stored)} of data${snapshots && ", and the volume's snapshots"}. ` +
      (volume.moved_from ? `${volume.moved_from} has moved here, and has only stale data. ` : "") +
      "It can be brought back only while it is in the trash, and only if the cluster has one. " +
      "If a disk of its pool is nearly full, the trash may purge it at once.",
    confirm: volume.name,
    command: () => command("volume rm", volume.name, flag("--snapshots", snapshots)),
    run: () => change("DELETE", path`/volumes/${volume.name}`, null, { snapshots }).then(() => ({ go: "#/volumes" })),
  };
}

export const snapshot = (volume) => ({
  title: `Take a snapshot of ${volume.name}`,
  text: "It copies no data, and the guest goes on writing.",
  fields: [{ name: "name", label: "Name", value: new Date().toISOString().slice(0, 19) }],
  command: ({ name }) => command("snapshot create", `${volume.name}@${name}`),
  run: ({ name }) => make("PUT", path`/snapshots/${`${volume.name}@${name}`}`, {}),
});

export const clone = async (source, volume) => ({
  title: `Clone ${source}`,
  text: "The clone can be used at once, and takes space only for what is written to it.",
  fields: [{ name: "name", label: "Name of the clone", value: `${volume.name}-clone` }, await poolField(volume.pool)],
  command: ({ name, pool }) => command("clone", source, name, flag("--pool", pool)),
  run: ({ name, pool }) =>
    make("PUT", path`/volumes/${name}`, { source, pool: pool || null }).then(() => ({ go: volumeHash(name) })),
});

export const flatten = (volume) => ({
  title: `Flatten ${volume.name}`,
  text: `A worker copies what the volume still reads from ${volume.parent}. The guest goes on meanwhile.`,
  command: () => command("flatten", volume.name),
  run: () => change("POST", path`/volumes/${volume.name}/flatten`).then(() => ({ go: "#/tasks" })),
});

export const rollBack = (name, volume) => ({
  title: `Roll back to ${name}`,
  text: "All that was written since this snapshot is lost. The volume must not be in use.",
  confirm: volume.name,
  command: () => command("snapshot rollback", name),
  run: () => change("POST", path`/snapshots/${name}/rollback`),
});

export const removeSnapshot = (name) => ({
  title: `Delete ${name}`,
  text: "A snapshot does not go to the trash. Its clones go on working.",
  confirm: name,
  command: () => command("snapshot rm", name),
  run: () => change("DELETE", path`/snapshots/${name}`),
});

export const backUp = async (source) => ({
  title: `Back up ${source}`,
  text: "A worker sends what has changed since the last backup.",
  fields: [await storeField()],
  command: ({ store }) => command("backup create", source, flag("--to", store)),
  async run({ store }) {
    await make("POST", "/backups", { source, store: store || null }, ({ id }) => `This backup exists already, or is being made: ${id}`);
    return { go: "#/tasks" };
  },
});

const words = (rule) => (rule ? rule.split(/\s+/) : "RULE");

export const scheduleSnapshots = (volume, schedules) => ({
  title: `Regular snapshots of ${volume.name}`,
  fields: [{ ...RULE, value: schedules.find((it) => !it.store)?.rule }],
  command: ({ rule }) => command("snapshot schedule", volume.name, words(rule)),
  run: ({ rule }) => change("PUT", path`/schedules/${volume.name}`, { rule }),
});

export async function scheduleBackups(volume, schedules) {
  const old = schedules.find((it) => it.store);
  return {
    title: `Regular backups of ${volume.name}`,
    fields: [{ ...RULE, value: old?.rule, placeholder: "daily at 02:00 keep 7 daily 4 weekly" }, { ...(await storeField()), value: old?.store }],
    command: ({ rule, store }) => command("backup schedule", volume.name, words(rule), flag("--to", store)),
    run: ({ rule, store }) => change("PUT", path`/schedules/${volume.name}`, { rule, store }),
  };
}
