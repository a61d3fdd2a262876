// Audit: who did what.
import { useAnswer } from "../api.js";
import { moment } from "../format.js";
import { html } from "../preact.js";
import { Card, Heading, Table, badge, pending, sentence, useFilter } from "../widgets.js";

const COLUMNS = [
  ["When", (entry) => moment(entry.at)],
  ["Who", (entry) => entry.user],
  ["Request", (entry) => entry.verb],
  ["What", (entry) => entry.what, "text"],
  [
    "Outcome",
    ({ outcome, times }) => [outcome === "done" ? badge("done") : [badge("refused"), " ", sentence(outcome)], times > 1 && ` (${times} times)`],
    "text",
  ],
];

export function Audit() {
  const poll = useAnswer("audit", { lines: 500 });
  const [filter, matches] = useFilter("User, request, job or node");
  const rows = poll.data?.entries.filter((entry) => matches(entry.user, entry.verb, entry.what, entry.outcome)).reverse();
  return html`
    <${Heading} name="Audit" about="The last 500 requests that changed something, showed examples or were refused." />
    <${Card} name="Requests" tools=${filter}>
      ${rows ? html`<${Table} rows=${rows} id=${(entry) => entry.number} columns=${COLUMNS} none="No such request was made." />` : pending(poll)}
    <//>`;
}
