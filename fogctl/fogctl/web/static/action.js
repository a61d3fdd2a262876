// A button whose dialog says what will happen, shows the same as a fogctl line, and then does it.
import { hasRole, refresh, session } from "./api.js";
import { commandLine } from "./format.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { notice, select } from "./widgets.js";

/** Why this page may not do what needs that role; "" if it may. */
function refusal(needs) {
  if (needs === "read") return "";
  if (!session.write) return "This page is read-only. Run the command yourself, or start the page with --write.";
  return hasRole(needs) ? "" : `This needs the role ${needs}, and ${session.user} has ${session.role}.`;
}

/** fields: key -> {label, value, options or lines or attributes of an input}. `command` and `run` get their values. */
export function Action({ needs = "submit", ...props }) {
  const [opened, setOpened] = useState(null); // a poll must not change what an open dialog does
  if (session.simulated && needs !== "read") return null;
  return html`
    <button class=${props.kind} disabled=${props.disabled} onClick=${() => setOpened(props)}>${props.name}</button>
    ${opened && html`<${Dialog} ...${opened} refused=${refusal(needs)} onClose=${() => setOpened(null)} />`}`;
}

function Dialog({ name, subject, about, fields = {}, command, run, refused, onClose }) {
  const dialog = useRef();
  const [values, setValues] = useState(
    Object.fromEntries(Object.entries(fields).map(([key, field]) => [key, field.value ?? field.options?.[0] ?? ""])),
  );
  const [{ busy, error }, setState] = useState({});
  useLayoutEffect(() => dialog.current.showModal(), []);

  async function confirm(event) {
    event.preventDefault();
    if (busy) return;
    setState({ busy: true });
    try {
      await run(values);
      dialog.current?.close();
    } catch (caught) {
      setState({ error: caught.message });
    }
    refresh();
  }

  function field([key, { label, options, lines, ...attributes }]) {
    const set = (value) => setValues((old) => ({ ...old, [key]: value }));
    const input = html`<${lines ? "textarea" : "input"} ...${attributes} rows=${lines} value=${values[key]} onInput=${(event) => set(event.target.value)} />`;
    return html`<label>${label}${
      options
        ? select(
            label,
            values[key],
            set,
            options.map((option) => [option]),
          )
        : input
    }</label>`;
  }

  return html`
    <dialog ref=${dialog} aria-label="${name} ${subject}" onClose=${onClose}>
      <form onSubmit=${confirm}>
        <h2>${name} ${subject}</h2>
        <p class="muted">${about}</p>
        ${Object.entries(fields).map(field)}
        <pre class="command">${commandLine(command(values))}</pre>
        ${notice(refused)}${notice(error, "bad")}
        <div class="row end">
          <button type="button" onClick=${() => dialog.current.close()}>Close</button>
          <button class="primary" disabled=${Boolean(refused)}>${busy ? "Working…" : name}</button>
        </div>
      </form>
    </dialog>`;
}
