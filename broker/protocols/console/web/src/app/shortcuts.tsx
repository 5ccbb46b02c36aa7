/** Keyboard shortcuts. Everything that they do can also be reached with Tab. */

import type { VNode } from "preact";

import { Dialog, openDialog } from "../components/Dialog";
import { Facts } from "../components/Page";
import { href, navigate } from "../lib/router";
import { SECTIONS } from "./sections";

export function startShortcuts(): void {
  let previousKey = "";
  addEventListener("keydown", (event) => {
    const isTyping =
      event.target instanceof Element && event.target.closest("input, select, textarea, dialog");
    if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
    const section = SECTIONS.find(({ key }) => previousKey === "g" && key === event.key);
    previousKey = event.key;
    if (section) navigate(href([section.name]));
    else if (event.key === "/") document.querySelector<HTMLElement>("main input")?.focus();
    else if (event.key === "j") moveFocus(1);
    else if (event.key === "k") moveFocus(-1);
    else if (event.key === "?") openDialog(<ShortcutsDialog />);
    else return;
    event.preventDefault();
  });
}

/** Focuses the first control of the next or previous row. */
function moveFocus(step: number): void {
  const rows = [...document.querySelectorAll("main tbody tr:has(a, button)")];
  const at = rows.findIndex((row) => row.contains(document.activeElement));
  rows[at < 0 ? 0 : at + step]?.querySelector<HTMLElement>("a, button")?.focus();
}

export function ShortcutsDialog() {
  const keys = (text: string) => (
    <span class="inline">
      {text.split(" ").map((key) => (
        <kbd key={key}>{key}</kbd>
      ))}
    </span>
  );
  return (
    <Dialog title="Keyboard shortcuts">
      <div class="dialog-body">
        <Facts
          entries={[
            ["Search or filter", keys("/")],
            ["Next and previous row", keys("j k")],
            ["Open the row", keys("Enter")],
            ["Close a dialog", keys("Esc")],
            ...SECTIONS.map(({ title, key }): [string, VNode] => [`Go to ${title}`, keys(`g ${key}`)]),
          ]}
        />
      </div>
    </Dialog>
  );
}
