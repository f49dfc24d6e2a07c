// Actions: a button, and the dialog that asks for the values and shows the equivalent command.
//
// An action has:
//   title, text  what it does
//   fields       each { name, label, value, placeholder, hint, optional }, with `options` for a
//                choice or `checkbox`
//   confirm      a name that must be typed, because the action destroys something
//   command      makes the line for a shell from the values
//   run          does it. It may return { show } for what must be seen, or { go } for another page

import { useEffect, useRef, useState } from "./vendor/hooks.js";
import { Code, html, prose, useRole } from "./widgets.js";

const opener = new EventTarget();

// `of` makes the action, also after a wait. Roles below `role` see no button.
export function Action({ label, of, role = "operator", kind = "" }) {
  const open = async () => opener.dispatchEvent(new CustomEvent("open", { detail: { label, ...(await of()) } }));
  return useRole(role) && html`<button class=${kind} onClick=${open}>${label}</button>`;
}

// Lies outside of the pages, so that it stays when its button's row goes.
export function Dialogs() {
  const [action, setAction] = useState(null);
  useEffect(() => {
    const open = (event) => setAction(event.detail);
    opener.addEventListener("open", open);
    return () => opener.removeEventListener("open", open);
  }, []);
  return action && html`<${Dialog} key=${action} action=${action} onClose=${() => setAction((now) => (now === action ? null : now))} />`;
}

function Field({ field, value, set }) {
  const { name, label, options, checkbox, hint, optional, placeholder } = field;
  if (checkbox) {
    return html`
      <label class="check">
        <input type="checkbox" name=${name} checked=${value} onChange=${(event) => set(event.target.checked)} />
        ${label}
      </label>`;
  }

  const onInput = (event) => set(event.target.value);
  return html`
    <label>
      <span>${label}${optional && html` <span class="muted">(optional)</span>`}</span>
      ${options
        ? html`<select name=${name} value=${value} onChange=${onInput}>${options.map((it) => html`<option>${it}</option>`)}</select>`
        : html`<input name=${name} value=${value} placeholder=${placeholder} required=${!optional}
            autocomplete="off" spellcheck=${false} onInput=${onInput} />`}
      ${hint && html`<small>${hint}</small>`}
    </label>`;
}

function Dialog({ action, onClose }) {
  const { fields = [], confirm } = action;
  const first = (field) => [field.name, field.value ?? field.options?.[0] ?? ""];
  const [typed, setTyped] = useState(Object.fromEntries(fields.map(first)));
  const [state, setState] = useState({});
  const dialog = useRef();
  useEffect(() => dialog.current.showModal(), []);

  const values = Object.fromEntries(Object.entries(typed).map(([name, it]) => [name, it.trim?.() ?? it]));
  const all = confirm ? [...fields, { name: "confirm", label: `Type ${confirm} to confirm` }] : fields;
  const isReady = !state.isBusy && (!confirm || values.confirm === confirm);
  const close = () => dialog.current?.close();

  async function submit(event) {
    event.preventDefault();
    if (!isReady) return;
    setState({ isBusy: true });
    try {
      const { show, go } = (await action.run(values)) ?? {};
      if (go) location.hash = go;
      if (show) setState({ show });
      else close();
    } catch (error) {
      setState({ error });
    }
  }

  const form = html`
    ${action.text && html`<p>${action.text}</p>`}
    ${all.map((field) => html`
      <${Field} field=${field} value=${typed[field.name]}
        set=${(value) => setTyped((old) => ({ ...old, [field.name]: value }))} />`)}
    <div><small>The same on the command line</small><${Code} text=${action.command(values)} /></div>
    ${state.error && html`<p class="notice bad" role="alert">${prose(state.error.message)}</p>`}
    <div class="actions">
      <button type="button" disabled=${state.isBusy} onClick=${close}>Close</button>
      <button type="submit" class=${confirm ? "destroy" : "primary"} disabled=${!isReady}>
        ${state.isBusy ? "Working…" : action.label}
      </button>
    </div>`;
  const result = html`${state.show}<div class="actions"><button type="button" class="primary" onClick=${close}>Done</button></div>`;

  return html`
    <dialog ref=${dialog} onClose=${onClose} aria-labelledby="dialog-title"
      onCancel=${(event) => state.isBusy && event.preventDefault()}>
      <form onSubmit=${submit}><h2 id="dialog-title">${action.title}</h2>${state.show ? result : form}</form>
    </dialog>`;
}
