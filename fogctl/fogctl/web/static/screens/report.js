// A model's report: how often it is right, what it confuses, and how it does on each node.

export function Report({ report }) {
  return null;
}
