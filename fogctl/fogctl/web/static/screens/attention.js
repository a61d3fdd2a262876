// What needs attention, each item with its next step as a link or a button, and as a command.
import { Action } from "../action.js";
import { get, post, usePoll } from "../api.js";
import { html, useState } from "../preact.js";
import { Card, jobLink, modelLink, nodeLink, sentence } from "../widgets.js";

const SEVERITY_TONES = { problem: "bad", warning: "warn", waiting: "busy" };
const FIRST_ITEMS = 6;
const MOST_NODE_LINKS = 4;

export const severityTone = (item) => SEVERITY_TONES[item.severity] ?? "warn";

/** Resolves to the items, the most severe first, or to null if the coordinator is too old to list them. */
export const loadAttention = () =>
  get("attention").then(
    ({ items }) => items,
    (error) => (error.status < 500 ? null : Promise.reject(error)),
  );

export function AttentionCard({ items, model }) {
  return null;
}

/** The card for the whole fleet, or for one model. It is absent while all is well. */
export function Attention({ model }) {
  const items = usePoll(loadAttention).data ?? [];
  return html`<${AttentionCard} items=${items.filter((item) => !model || item.model === model)} model=${model} />`;
}
