// Draws a captured example: a photo, a sound, curves, the cells of a row, or a text.
import { short } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";

const BLOCKY_SIDE = 16; // a picture this small is a grid of values, which smoothing would only blur
const bytesOf = (base64) => Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));

/** The page loads no images from data, so the file is decoded onto a canvas. */
export function Photo({ jpeg }) {
  const canvas = useRef();
  const [isDamaged, setDamaged] = useState(false);
  useLayoutEffect(() => {
    createImageBitmap(new Blob([bytesOf(jpeg)], { type: "image/jpeg" })).then(
      (photo) => {
        if (!canvas.current) return;
        Object.assign(canvas.current, { width: photo.width, height: photo.height });
        canvas.current.classList.toggle("blocky", Math.max(photo.width, photo.height) <= BLOCKY_SIDE);
        canvas.current.getContext("2d").drawImage(photo, 0, 0);
      },
      () => setDamaged(true),
    );
  }, [jpeg]);
  return isDamaged ? html`<p class="muted">This photo is damaged.</p>` : html`<canvas ref=${canvas} role="img" aria-label="Photo" />`;
}

let audio, playing;

async function play(wav) {
  audio ??= new AudioContext();
  const buffer = await audio.decodeAudioData(bytesOf(wav).buffer);
  playing?.stop();
  playing = new AudioBufferSourceNode(audio, { buffer });
  playing.connect(audio.destination);
  playing.start();
}

function Curve({ name, values }) {
  const known = values.filter((value) => value !== null);
  const [low, high] = known.length ? [Math.min(...known), Math.max(...known)] : [null, null];
  const y = (value) => (high > low ? 38 - (36 * (value - low)) / (high - low) : 20).toFixed(1);
  const path = values.map((value, at) => (value === null ? "" : `${values[at - 1] == null ? "M" : "L"}${at} ${y(value)}h0`)).join("");
  return html`
    <div class="trace">
      <p class="muted"><span>${name}</span><span>${short(low)} to ${short(high)}</span></p>
      <svg viewBox="0 0 ${Math.max(1, values.length - 1)} 40" preserveAspectRatio="none" role="img" aria-label="Curve ${name}"><path d=${path} /></svg>
    </div>`;
}

const cell = (value) => (typeof value === "number" && !Number.isInteger(value) ? String(Number(value.toPrecision(6))) : String(value ?? "–"));

export function ExampleView({ example: { jpeg, wav, curves, values } }) {
  const isText = values.length === 1 && typeof values[0].value === "string";
  return html`
    <figure>
      ${jpeg && html`<${Photo} jpeg=${jpeg} />`}
      ${wav && html`<button onClick=${() => play(wav)}>Play</button>`}
      ${curves.map((curve) => html`<${Curve} ...${curve} />`)}
      ${isText && html`<p class="words">${values[0].value}</p>`}
      ${!isText && values.length > 0 && html`<dl>${values.map(({ name, value }) => html`<dt>${name}</dt><dd>${cell(value)}</dd>`)}</dl>`}
    </figure>`;
}
