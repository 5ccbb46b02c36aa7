/** Modal dialogs. They live outside the page, so a refresh that removes a row does not close its dialog. */

import type { ComponentChildren, VNode } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";

import { visible } from "../lib/invisible";
import { asError, refresh } from "../lib/query";
import { Store, useStore } from "../lib/store";
import { Input } from "./Field";
import { Icon } from "./Icon";
import { Notice } from "./States";
import { Text } from "./Text";
import { toast } from "./Toasts";

const current = new Store<VNode | undefined>(undefined);
addEventListener("hashchange", closeDialog);

export function openDialog(dialog: VNode): void {
  current.set(dialog);
}

export function closeDialog(): void {
  current.set(undefined);
}

export function DialogHost() {
  return <>{useStore(current)}</>;
}

export function Dialog({ title, children }: { title: string; children: ComponentChildren }) {
  const id = useId();
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    const field =
      dialog?.querySelector<HTMLElement>(".confirm input") ??
      dialog?.querySelector<HTMLElement>(":is(input, select, textarea):enabled");
    field?.focus();
    // Closing returns the focus to the control that opened the dialog.
    return () => dialog?.close();
  }, []);
  return (
    <dialog ref={element} aria-labelledby={id} onCancel={closeDialog}>
      <header>
        <h2 id={id}>
          <Text value={title} />
        </h2>
        <button class="quiet" aria-label="Close" onClick={closeDialog}>
          <Icon name="close" />
        </button>
      </header>
      {children}
    </dialog>
  );
}

/** Runs a form's action one at a time, and keeps its error. */
export function useSubmit(action: () => Promise<void>) {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState<Error>();
  const onSubmit = (event: Event) => {
    event.preventDefault();
    if (isBusy) return;
    setBusy(true);
    setError(undefined);
    action()
      .catch((thrown: unknown) => setError(asError(thrown)))
      .finally(() => setBusy(false));
  };
  return { onSubmit, isBusy, error };
}

interface FormDialogProps {
  title: string;
  submit: string;
  /** Performs the action, and returns the text that confirms it. An error keeps the dialog open. */
  action: () => Promise<string>;
  /** Makes the action destructive: it stays disabled until this name is typed. */
  confirm?: string;
  /** Why the action is not available. */
  refusal?: string;
  children: ComponentChildren;
}

export function FormDialog({ title, submit, action, confirm, refusal, children }: FormDialogProps) {
  const [typed, setTyped] = useState("");
  const { onSubmit, isBusy, error } = useSubmit(async () => {
    const dialog = current.value;
    toast(await action());
    if (current.value === dialog) closeDialog();
    refresh();
  });
  // A name with invisible characters can be typed as it is shown.
  const isConfirmed = confirm === undefined || typed === confirm || typed === visible(confirm);
  return (
    <Dialog title={title}>
      <form onSubmit={onSubmit}>
        <div class="dialog-body">
          {children}
          {confirm !== undefined && (
            <div class="confirm">
              <Input
                label="Name to confirm"
                hint={
                  <>
                    Type{" "}
                    <code>
                      <Text value={confirm} />
                    </code>{" "}
                    to continue.
                  </>
                }
                value={typed}
                onChange={setTyped}
              />
            </div>
          )}
        </div>
        {error && <Notice tone="bad">{error.message}</Notice>}
        <footer>
          {refusal && <small>{refusal}</small>}
          <button type="button" onClick={closeDialog}>
            Cancel
          </button>
          <button
            type="submit"
            class={confirm === undefined ? "primary" : "danger"}
            disabled={!isConfirmed || refusal !== undefined}
            aria-busy={isBusy}
          >
            {submit}
          </button>
        </footer>
      </form>
    </Dialog>
  );
}
