/** Blocks of JSON and command lines. */

import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";

import { indentJson } from "../lib/json";
import { Text } from "./Text";

/** Beyond this many tokens JSON is not colored, which bounds the number of elements. */
const COLORED_TOKENS_MAX = 5_000;

export function Code({
  label,
  wrap = true,
  children,
}: {
  label: string;
  wrap?: boolean;
  children: ComponentChildren;
}) {
  return (
    <pre class={wrap ? "code wrap" : "code"} role="region" aria-label={label} tabIndex={0}>
      {children}
    </pre>
  );
}

/** `text` must be valid JSON. */
export function Json({ label, text }: { label: string; text: string }) {
  const content = useMemo(() => {
    const tokens = indentJson(text);
    if (tokens.length > COLORED_TOKENS_MAX)
      return <Text multiline value={tokens.map((token) => token.text).join("")} />;
    return tokens.map(({ kind, text }, at) =>
      kind === "plain" ? (
        text
      ) : (
        <span key={at} class={`json-${kind}`}>
          <Text value={text} />
        </span>
      ),
    );
  }, [text]);
  return <Code label={label}>{content}</Code>;
}

export function Command({ label, line }: { label: string; line: string }) {
  return (
    <div class="command">
      <div>
        <span>{label}</span>
        <CopyButton text={line} />
      </div>
      <Code label={label}>{line}</Code>
    </div>
  );
}

export function CopyButton({ text, label = "Copy" }: { text: string; label?: string }) {
  const [outcome, setOutcome] = useState<string>();
  const show = (outcome: string) => {
    setOutcome(outcome);
    setTimeout(() => setOutcome(undefined), 1_500);
  };
  return (
    <button
      type="button"
      class="small"
      aria-live="polite"
      onClick={() =>
        void copy(text).then(
          () => show("Copied"),
          () => show("Not copied"),
        )
      }
    >
      {outcome ?? label}
    </button>
  );
}

async function copy(text: string): Promise<void> {
  if (isSecureContext) return navigator.clipboard.writeText(text);
  // The clipboard API needs HTTPS or localhost, and a monitoring port often has neither.
  const supply = (event: ClipboardEvent) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", supply);
  // eslint-disable-next-line @typescript-eslint/no-deprecated -- it has no replacement over plain HTTP
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", supply);
  if (!isCopied) throw new Error("The browser refused to copy.");
}
