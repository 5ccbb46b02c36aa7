/** Levee's options in the forms of streams and consumers. The server sends their table with the session. */

import { useState } from "preact/hooks";

import { type OptionDefinition, session } from "../api/session";
import { type ConfigField, rebase } from "./ConfigForm";

type Scope = "stream" | "consumer";
type Metadata = Record<string, string | undefined>;
type Config = Record<string, unknown> & { metadata?: Metadata };

const PREFIX = "levee.";
const STANDBY = "levee.standby";

/** A field for each option, except those whose keys match `unsuitable`. The page of sites manages standbys. */
export function useOptionFields<C extends Config>(scope: Scope, unsuitable?: RegExp): ConfigField<C>[] {
  const [fields] = useState(() =>
    definitions(scope)
      .filter(({ key }) => key !== STANDBY && !unsuitable?.test(key))
      .map((option) => fieldOf<C>(option)),
  );
  return fields;
}

/** The fields of these options, for a form that shows them among its own. */
export function optionFieldsOf<C extends Config>(scope: Scope, keys: string[]): ConfigField<C>[] {
  return keys
    .flatMap((wanted) => definitions(scope).filter(({ key }) => key === wanted))
    .map((option) => fieldOf<C>(option));
}

function fieldOf<C extends Config>({
  key,
  label,
  values,
  choices,
  meaning,
}: OptionDefinition): ConfigField<C> {
  return {
    label,
    hint: meaning,
    placeholder: values,
    options: choices
      ? { "": "not set", ...Object.fromEntries(choices.map((word) => [word, word])) }
      : undefined,
    show: ({ metadata }) => metadata?.[key] ?? "",
    read: (text, { metadata }) =>
      ({ metadata: { ...metadata, [key]: text.trim() || undefined } }) as Partial<C>,
  };
}

/** The request that creates `config`. */
export function creation<C extends Config>(config: C): C {
  return { ...config, metadata: requested({}, {}, config.metadata ?? {}) };
}

/** The request that makes the user's changes in the latest configuration. */
export function revision<C extends Config>(latest: C, before: C, after: C): C {
  const metadata = requested(latest.metadata ?? {}, before.metadata ?? {}, after.metadata ?? {});
  return { ...rebase(latest, before, after), metadata };
}

function requested(latest: Metadata, before: Metadata, after: Metadata): Metadata {
  const metadata = rebase(latest, before, after);
  const changed = Object.keys({ ...before, ...after }).filter(
    (key) => key.startsWith(PREFIX) && before[key] !== after[key],
  );
  // The server would keep an option that is only left out.
  for (const key of changed) metadata[key] ??= "";
  return metadata;
}

/** The warning for an edit that removes an option which protects data. */
export function lostProtection(scope: Scope, before: Config, after: Config): string | false {
  const lost = definitions(scope)
    .filter(({ key, protects_data }) => protects_data && before.metadata?.[key] && !after.metadata?.[key])
    .map(({ label }) => label);
  return lost.length > 0 && `This removes an option that protects data: ${lost.join(", ")}.`;
}

function definitions(scope: Scope): OptionDefinition[] {
  return session.value?.options[scope] ?? [];
}
