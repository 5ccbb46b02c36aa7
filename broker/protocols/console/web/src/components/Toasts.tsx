/** Short confirmations of actions, which screen readers announce. */

import { Store, useStore } from "../lib/store";
import { Icon } from "./Icon";
import { Text } from "./Text";

const SHOWN_MS = 6_000;
const SHOWN_MAX = 3;
const toasts = new Store<{ id: number; text: string }[]>([]);
let lastId = 0;

export function toast(text: string): void {
  const id = ++lastId;
  toasts.set([...toasts.value, { id, text }].slice(-SHOWN_MAX));
  setTimeout(() => toasts.set(toasts.value.filter((other) => other.id !== id)), SHOWN_MS);
}

export function Toasts() {
  return (
    <div class="toasts" role="status" aria-label="Notifications">
      {useStore(toasts).map(({ id, text }) => (
        <p key={id}>
          <Icon name="check" />
          <Text value={text} />
        </p>
      ))}
    </div>
  );
}
