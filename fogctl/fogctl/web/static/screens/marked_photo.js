// An uploaded photo, with a frame around each object in it or around the place of its anomaly.
import { html } from "../preact.js";

const WIDTH = 480;
const FONT_PIXELS = 12;
const HUE_STEP = 222.49; // neighbouring classes differ much in colour

/** A box is left, top, right and bottom, in fractions of the photo. */
export function boxText([left, top, right, bottom]) {
  const percent = (fraction) => Math.round(100 * fraction);
  return `${percent(left)}–${percent(right)} % from the left, ${percent(top)}–${percent(bottom)} % from the top`;
}

/** Whether it is a WebP file with EXIF data. Browsers ignore its rotation, so the marks could be misplaced. */
async function isWebpWithExif(file) {
  const header = new Uint8Array(await file.slice(0, 21).arrayBuffer());
  return String.fromCharCode(...header.slice(8, 16)) === "WEBPVP8X" && (header[20] & 8) !== 0;
}

/** Show the upright photo, and let `mark` draw on it with the context, the size shown, and the scale of the photo. */
async function draw(canvas, file, mark) {
  const photo = mark && (await isWebpWithExif(file)) ? null : await createImageBitmap(file).catch(() => null);
  canvas.hidden = !photo; // browsers read fewer formats than the nodes do
  if (!photo) return;
  const scale = WIDTH / Math.max(photo.width, photo.height);
  const [width, height] = [photo.width * scale, photo.height * scale];
  Object.assign(canvas, { width, height });
  const context = canvas.getContext("2d");
  context.drawImage(photo, 0, 0, width, height);
  mark?.(context, { width, height, scale });
}

function markObjects(context, { width, scale }, { boxes, counts }) {
  const names = Object.keys(counts);
  const colour = (object) => `hsl(${names.indexOf(object.class) * HUE_STEP} 100% 65%)`;
  const worstFirst = [...boxes].reverse();
  Object.assign(context, { lineWidth: 2, font: `${FONT_PIXELS}px sans-serif`, textBaseline: "top" });
  for (const object of worstFirst) {
    const [left, top, right, bottom] = object.box.map((edge) => edge * scale);
    context.strokeStyle = colour(object);
    context.strokeRect(left, top, right - left, bottom - top);
  }
  for (const object of worstFirst) {
    const [left, top] = object.box.map((edge) => edge * scale);
    const text = `${object.class} ${object.score.toFixed(2)}`;
    const [labelWidth, labelHeight] = [context.measureText(text).width + 4, FONT_PIXELS + 4];
    const [x, y] = [Math.max(0, Math.min(left - 1, width - labelWidth)), top >= labelHeight ? top - labelHeight : top];
    context.fillStyle = colour(object);
    context.fillRect(x, y, labelWidth, labelHeight);
    context.fillStyle = "black";
    context.fillText(text, x + 2, y + 2);
  }
}

function markAnomaly(context, { width, height }, { box: [left, top, right, bottom] }) {
  for (const [strokeStyle, lineWidth] of [["white", 5], ["red", 3]]) {
    Object.assign(context, { strokeStyle, lineWidth });
    context.strokeRect(left * width, top * height, (right - left) * width, (bottom - top) * height);
  }
}

/** The file as a photo, or nothing if it is none. */
export function markedPhoto(file, { answers: [answer, ...others] }) {
  if (others.length || !answer || !(answer.boxes || answer.box || file.type.startsWith("image/"))) return null;
  let [label, mark] = [`The photo ${file.name}`, null];
  if (answer.boxes) [label, mark] = [`The photo: ${answer.answer}`, markObjects];
  else if (answer.anomaly && answer.box) [label, mark] = [`The anomaly is ${boxText(answer.box)}`, markAnomaly];
  const show = (canvas) => void (canvas && draw(canvas, file, mark && ((context, shown) => mark(context, shown, answer))));
  return html`<canvas role="img" aria-label=${label} class=${mark ? "marked" : ""} ref=${show} />`;
}
