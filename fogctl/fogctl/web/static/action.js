// A button whose dialog says what will happen, shows the same as a fogctl line, and then does it.
import { hasRole, refresh, session } from "./api.js";
import { commandLine } from "./format.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { notice, select, working } from "./widgets.js";

/** Why this page may not do what needs that role; "" if it may. */
export function refusal(needs) {
  if (needs === "read") return "";
  if (!session.write) return "This page is read-only. Run the command yourself, or start the page with --write.";
  return hasRole(needs) ? "" : `This needs the role ${needs}, and ${session.user} has ${session.role}.`;
}

/**
 * fields: key -> {label, value, options or lines or a component `View` or attributes of an input}. `command`, `run` and `check` get their values.
 * `check` says what is wrong with them, if anything. `wait` is shown while `run` works. Without `run`, the dialog only gives the command.
 */
export function Action({ needs = "submit", ...props }) {
  const [opened, setOpened] = useState(null); // a poll must not change what an open dialog does
  if (session.simulated && needs !== "read") return null;
  return html`
    <button class=${props.kind} disabled=${props.disabled} aria-keyshortcuts=${props.shortcut} onClick=${() => setOpened(props)}>${props.text ?? props.name}</button>
    ${opened && html`<${Dialog} ...${opened} refused=${refusal(needs)} onClose=${() => setOpened(null)} />`}`;
}

function Dialog({ name, subject, about, fields = {}, command, run, check, wait, refused, onClose, children }) {
  const dialog = useRef();
  const [values, setValues] = useState(
    Object.fromEntries(Object.entries(fields).map(([key, field]) => [key, field.value ?? field.options?.[0] ?? ""])),
  );
  const [{ busy, error, copied }, setState] = useState({});
  useLayoutEffect(() => dialog.current.showModal(), []);
  const heading = [name, subject].filter(Boolean).join(" ");
  const line = commandLine(command(values));
  const problem = check?.(values);
  const verb = run ? name : copied === line ? "Copied" : "Copy";

  const copy = () =>
    navigator.clipboard.writeText(line).then(
      () => setState({ copied: line }),
      () => setState({ error: "The browser does not allow copying. Select the line, and copy it yourself." }),
    );

  async function confirm(event) {
    event.preventDefault();
    if (busy || problem) return;
    if (!run) return copy();
    setState({ busy: true });
    try {
      await run(values);
      dialog.current?.close();
    } catch (caught) {
      setState({ error: caught.message });
    }
    refresh();
  }

  function field([key, { label, options, lines, View, ...attributes }]) {
    const set = (value) => setValues((old) => ({ ...old, [key]: value }));
    if (View) return html`<${View} ...${attributes} label=${label} value=${values[key]} set=${set} />`;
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
    <dialog ref=${dialog} aria-label=${heading} onClose=${onClose}>
      <form onSubmit=${confirm}>
        <h2>${heading}</h2>
        <p class="muted">${about}</p>
        ${Object.entries(fields).map(field)}
        ${problem ? notice(problem) : html`<pre class="command">${line}</pre>`}
        ${children}${busy && wait && working(wait)}${notice(refused)}${notice(error, "bad")}
        <div class="row end">
          <button type="button" onClick=${() => dialog.current.close()}>Close</button>
          <button class="primary" disabled=${Boolean(refused || problem)}>${busy ? "Working…" : verb}</button>
        </div>
      </form>
    </dialog>`;
}
