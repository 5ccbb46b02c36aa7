/** Labelled form controls. */

import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";

import { replaceParams, useRoute } from "../lib/router";

interface FieldProps<T extends string = string> {
  label: string;
  value: T;
  onChange: (value: T) => void;
  hint?: ComponentChildren;
  disabled?: boolean;
}

interface InputProps extends FieldProps {
  type?: "text" | "password" | "datetime-local";
  /** Makes it a text area of this many lines. */
  rows?: number;
  placeholder?: string;
  required?: boolean;
  pattern?: string;
  autocomplete?: string;
}

export function Input({
  label,
  hint,
  onChange,
  type = "text",
  rows,
  autocomplete = "off",
  ...rest
}: InputProps) {
  const id = useId();
  const props = {
    ...rest,
    id,
    autocomplete,
    autocapitalize: "off" as const,
    spellcheck: false,
    "aria-describedby": hint ? `${id}-hint` : undefined,
    onInput: (event: { currentTarget: { value: string } }) => onChange(event.currentTarget.value),
  };
  return (
    <Labelled id={id} label={label} hint={hint}>
      {rows ? (
        <textarea rows={rows} {...props} />
      ) : (
        // eslint-disable-next-line @typescript-eslint/no-unnecessary-type-assertion -- Preact rejects a union of types
        <input type={type as "password"} step={type === "datetime-local" ? 1 : undefined} {...props} />
      )}
    </Labelled>
  );
}

export function Select<T extends string>({
  label,
  hint,
  onChange,
  options,
  ...rest
}: FieldProps<T> & { options: Record<T, string> }) {
  const id = useId();
  return (
    <Labelled id={id} label={label} hint={hint}>
      <select
        id={id}
        {...rest}
        aria-describedby={hint ? `${id}-hint` : undefined}
        onChange={(event) => onChange(event.currentTarget.value as T)}
      >
        {Object.entries<string>(options).map(([value, title]) => (
          <option key={value} value={value}>
            {title}
          </option>
        ))}
      </select>
    </Labelled>
  );
}

export function FileInput({
  label,
  hint,
  onChange,
}: {
  label: string;
  hint?: string;
  onChange: (file: File | undefined) => void;
}) {
  const id = useId();
  return (
    <Labelled id={id} label={label} hint={hint}>
      <input id={id} type="file" required onChange={(event) => onChange(event.currentTarget.files?.[0])} />
    </Labelled>
  );
}

function Labelled({
  id,
  label,
  hint,
  children,
}: {
  id: string;
  label: string;
  hint: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <div class="field">
      <label htmlFor={id}>{label}</label>
      {children}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

/** Buttons of which one is pressed. */
export function Segments<T extends string>({
  label,
  value,
  onChange,
  options,
}: FieldProps<T> & { options: Partial<Record<T, string>> }) {
  return (
    <div class="segments" role="group" aria-label={label}>
      {(Object.keys(options) as T[]).map((option) => (
        <button key={option} type="button" aria-pressed={option === value} onClick={() => onChange(option)}>
          {options[option]}
        </button>
      ))}
    </div>
  );
}

const TYPING_PAUSE_MS = 200;

/** Edits the URL's `q` parameter, and returns to the first page. */
export function Search({ label }: { label: string }) {
  const applied = useRoute().params.q ?? "";
  const [draft, setDraft] = useState<string>();
  const timer = useRef<number | undefined>(undefined);
  useEffect(() => () => clearTimeout(timer.current), []);
  const edit = (text: string) => {
    setDraft(text);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      replaceParams({ q: text, offset: undefined });
      setDraft(undefined);
    }, TYPING_PAUSE_MS);
  };
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      spellcheck={false}
      value={draft ?? applied}
      onInput={(event) => edit(event.currentTarget.value)}
    />
  );
}
