// The coordinator words its advice for a terminal. The page names its buttons in place of the commands and flags that they stand for.
import { session } from "./api.js";

/** [the command, or the flag within a sentence; its button; where that is, unless it is always beside the advice]. */
const BUTTONS = [
  [/`fogctl alarms close [^`]*--force`|(?<=normal alarm of .* with )--force/, "Learn it anyway…"],
  [/`fogctl alarms close [^`]*--normal`|(?<= with | or )--normal\b/, "Normal"],
  [/`fogctl alarms close [^`]*--fault[^`]*`|(?<= with | or )--fault\b( NAME)?/, "Fault…"],
  [/`fogctl alarms close [^`]*--expected`|(?<= with | or )--expected\b/, "Expected"],
  [/`fogctl alarms reopen[^`]*`/, "Take back…", "on that alarm's page"],
  [/`fogctl alarms relearn[^`]*`/, "Learn anew…", "on the machine's page"],
  [/`fogctl alarms forget[^`]*`/, "Forget…", "on the machine's page"],
  [/`fogctl alarms silence [^`]*--end`/, "End", "under Silences"],
  [/`fogctl alarms list --all`/, "History", "under Alarms"],
  [/`fogctl watch \S+ --stop`/, "Stop…", "under Watches"],
  [/`fogctl watch \S+( --name \S+)?`/, "Go on…"],
  [/`fogctl watch`/, "Watch a source…"],
].map(([pattern, ...rest]) => [new RegExp(`(\\brun )?(?:${pattern.source})`, "g"), ...rest]);

/** On a read-only page the buttons do nothing, so the commands stay. */
export function inButtons(text) {
  if (!session.write) return text;
  for (const [pattern, button, place] of BUTTONS) text = text.replace(pattern, (_, run) => [run && "press", `“${button}”`, place].filter(Boolean).join(" "));
  return text.replace(/(?<=choose another( name)?) with --name/, ""); // the dialog has a field for it
}
