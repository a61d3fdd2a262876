// The dialog that gives the command for adding nodes. Enrolment keys are secret, so the page never asks for one itself.
import { Action } from "../action.js";
import { html } from "../preact.js";

const ID = /^[a-z0-9][a-z0-9-]{0,31}$/;
const TIERS = ["edge", "thing", "fog", "cloud"];
const words = (text) => [...new Set(text.split(/[\s,;]+/).filter(Boolean))];

/** `nodes` are those that the fleet has already. */
export function addNode(nodes, kind) {
  const sites = [...new Set(nodes.filter((node) => node.tier !== "cloud").map((node) => node.site))];
  const fields = {
    names: { label: "Names of the new nodes", placeholder: "pi-1, pi-2", autocapitalize: "off", spellcheck: false },
    site: { label: "Site, whose nodes share a local network", value: sites.length === 1 ? sites[0] : "", placeholder: "home", autocapitalize: "off" },
    tier: { label: "Tier; a Raspberry Pi is edge", options: TIERS },
    alarms: { label: "Report alarms, and show you their readings and pictures", options: ["no", "yes"] },
  };
  function check({ names, site }) {
    if (!words(names).length) return "Type a name, and the command appears here.";
    const wrong = [...words(names), site.trim()].find((word) => word && !ID.test(word));
    if (wrong) return `“${wrong}” is not allowed. Use up to 32 of a-z, 0-9 and -, beginning with a letter or digit.`;
    const known = words(names).find((name) => nodes.some((node) => node.node === name && node.certificate_ends_at && !node.revoked));
    return known && `${known} is in the fleet already. To give its name to another machine, run \`fogctl enroll ${known} --replace\`.`;
  }
  const command = ({ names, site, tier, alarms }) => [
    ...["enroll", ...words(names), ...(site.trim() ? ["--site", site.trim()] : []), "--tier", tier],
    ...(alarms === "yes" ? ["--alarms"] : []),
  ];
  return html`
    <${Action} name="Add a node" kind=${kind} needs="read" fields=${fields} check=${check} command=${command}
      about="Run this command in a terminal, as an admin of the fleet.">
      <p class="muted">It prints a secret line for each node. Install foglearn's agent on that machine and run the line there within an hour. The node then appears here.</p>
    <//>`;
}
