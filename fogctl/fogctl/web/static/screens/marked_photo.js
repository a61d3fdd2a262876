// A photo with a frame around the place of its anomaly.
import { html } from "../preact.js";

const WIDTH = 480;

/** A box is left, top, right and bottom, in fractions of the photo. */
export function boxText([left, top, right, bottom]) {
  const percent = (fraction) => Math.round(100 * fraction);
  return `${percent(left)}–${percent(right)} % from the left, ${percent(top)}–${percent(bottom)} % from the top`;
}

async function draw(canvas, file, [left, top, right, bottom]) {
  const photo = await createImageBitmap(file).catch(() => null);
  canvas.hidden = !photo; // browsers read fewer formats than the nodes do
  if (!photo) return;
  const scale = WIDTH / Math.max(photo.width, photo.height);
  const [width, height] = [photo.width * scale, photo.height * scale];
  Object.assign(canvas, { width, height });
  const context = canvas.getContext("2d");
  context.drawImage(photo, 0, 0, width, height);
  for (const [strokeStyle, lineWidth] of [["white", 5], ["red", 3]]) {
    Object.assign(context, { strokeStyle, lineWidth });
    context.strokeRect(left * width, top * height, (right - left) * width, (bottom - top) * height);
  }
}

export function markedPhoto(file, { answers: [answer, ...others] }) {
  if (others.length || !answer?.anomaly || !answer.box) return null;
  return html`
    <div class="body">
      <canvas role="img" aria-label="The anomaly is ${boxText(answer.box)}" ref=${(canvas) => void (canvas && draw(canvas, file, answer.box))} />
    </div>`;
}
