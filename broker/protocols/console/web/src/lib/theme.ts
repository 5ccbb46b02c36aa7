/** The color theme. It follows the system until the user picks one. */

import { Store } from "./store";

export type Theme = "light" | "dark";

const KEY = "levee.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

export const theme = new Store<Theme>("light");

export function startTheme(): void {
  const update = () => apply(saved() ?? (prefersDark.matches ? "dark" : "light"));
  prefersDark.addEventListener("change", update);
  update();
}

export function toggleTheme(): void {
  apply(theme.value === "dark" ? "light" : "dark");
  try {
    localStorage.setItem(KEY, theme.value);
  } catch {
    // With storage blocked, the choice lasts until the page is reloaded.
  }
}

function apply(next: Theme): void {
  document.documentElement.dataset.theme = next;
  theme.set(next);
}

function saved(): Theme | undefined {
  try {
    const value = localStorage.getItem(KEY);
    return value === "light" || value === "dark" ? value : undefined;
  } catch {
    return undefined;
  }
}
