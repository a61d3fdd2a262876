// The examples on the labelling screen: fetches more as they are needed, and saves labels in the background.
import { post } from "../api.js";

const AHEAD = 8; // more are fetched when fewer than this follow the selected one
const MAX_CARDS = 240;
const MAX_LABELS = 100;
const WAITING_RETRY_MS = 500;
const EMPTY_RETRY_MS = 10000;

/** A card is an example with `chosen` (its label on this screen), `label` (that on its node), and the `problem` with an `unsaved` one. */
export class Sheet {
  cards = [];
  classes = [];
  /** The nodes of the last answer; null before the first. */
  nodes = null;
  error = "";
  selected = null;
  isLoading = false;
  #lastChosen = null;
  #savingNodes = new Set();
  #retry = null;
  #isClosed = false;

  constructor(model, mistakes, onChange) {
    Object.assign(this, { model, mistakes, onChange });
  }

  get hasUnsaved() {
    return this.#savingNodes.size > 0;
  }

  close() {
    this.#isClosed = true;
    clearTimeout(this.#retry);
  }

  /** Ask all nodes for more examples, or only these. */
  async load(only = []) {
    if (this.isLoading || this.#isClosed) return;
    clearTimeout(this.#retry);
    this.#retry = null;
    this.isLoading = true;
    const skip = {};
    for (const card of this.cards) if (this.mistakes || card.label === null) (skip[card.node] ??= []).push(card.key);
    let fresh = [];
    try {
      const list = await post("examples.list", { model: this.model, skip, mistakes: this.mistakes, nodes: only });
      const known = new Set(this.cards.map((card) => card.id));
      fresh = list.examples.map((example) => ({ ...example, id: `${example.node} ${example.key}`, chosen: example.label }));
      fresh = fresh.filter((card) => !known.has(card.id) && known.add(card.id));
      const nodes = [...(only.length ? this.nodes.filter(({ node }) => !only.includes(node)) : []), ...list.nodes];
      Object.assign(this, { nodes, classes: [...new Set([...this.classes, ...list.classes])], error: "" });
    } catch (error) {
      Object.assign(this, { nodes: this.nodes ?? [], error: error.message });
    }
    let excess = this.mistakes ? 0 : this.cards.length + fresh.length - MAX_CARDS;
    const isDone = (card) => card.label !== null && card.label === card.chosen && card !== this.selected;
    this.cards = [...this.cards.filter((card) => !(isDone(card) && excess-- > 0)), ...fresh];
    this.selected ??= fresh[0] ?? null;
    this.isLoading = false;
    const again = (action, delay) => (this.#retry = setTimeout(() => ((this.#retry = null), action()), delay));
    const waiting = this.error ? [] : this.nodes.filter((node) => node.waiting).map(({ node }) => node);
    if (waiting.length) again(() => this.load(this.#needsMore() ? [] : waiting), WAITING_RETRY_MS);
    else if (only.length) this.#loadIfNeeded();
    else if (!fresh.length) again(() => this.#loadIfNeeded(), EMPTY_RETRY_MS);
    this.onChange();
  }

  #following(card) {
    const following = card ? this.cards.slice(this.cards.indexOf(card) + 1) : [];
    return this.mistakes ? following : following.filter((each) => each.chosen === null && !each.problem);
  }

  #needsMore() {
    return this.#following(this.selected).length < AHEAD;
  }

  #loadIfNeeded() {
    if (this.#retry === null && this.#needsMore()) this.load();
  }

  /** With null, nothing is selected until more examples arrive. */
  select(card) {
    this.selected = card;
    this.#loadIfNeeded();
    this.onChange();
  }

  move(steps) {
    const at = this.selected ? this.cards.indexOf(this.selected) : this.cards.length;
    const card = this.cards[at + steps] ?? (steps > 0 ? this.cards.at(-1) : null);
    if (card) this.select(card);
  }

  /** Return to the example that got the last label. */
  back() {
    if (this.cards.includes(this.#lastChosen) && this.#lastChosen !== this.selected) this.select(this.#lastChosen);
    else this.move(-1);
  }

  choose(card, label) {
    Object.assign(card, { chosen: label, problem: "" });
    this.#lastChosen = card;
    this.#save(card.node);
    this.select(this.#following(card)[0] ?? null);
  }

  saveAgain() {
    const failed = this.cards.filter((card) => card.problem);
    for (const card of failed) Object.assign(card, { chosen: card.unsaved, problem: "" });
    for (const { node } of failed) this.#save(node);
    this.onChange();
  }

  /** One request at a time for each node, so that a correction cannot overtake the slip. */
  async #save(node) {
    if (this.#savingNodes.has(node)) return;
    this.#savingNodes.add(node);
    const unsaved = () => this.cards.filter((card) => card.node === node && (card.chosen !== card.label || card.isInDoubt) && !card.problem);
    for (let cards; (cards = unsaved().slice(0, MAX_LABELS)).length; ) {
      const labels = cards.map((card) => ({ key: card.key, label: card.chosen, replace: card.label !== null || Boolean(card.isInDoubt) }));
      const problems = await post("examples.label", { model: this.model, node, labels }).then(
        (stored) => new Map(Object.entries(stored.problems)),
        (error) => new Map(cards.map((card) => [card.key, error.message])),
      );
      cards.forEach((card, at) => {
        const problem = problems.get(card.key) ?? "";
        card.isInDoubt = Boolean(problem); // the node may have stored it, and only its answer was lost
        if (!problem) card.label = labels[at].label;
        else if (card.chosen === labels[at].label) Object.assign(card, { problem, unsaved: card.chosen, chosen: card.label });
      });
      this.onChange();
    }
    this.#savingNodes.delete(node);
  }
}
