/** The actions on a consumer, apart from editing and resetting it. */

import { useState } from "preact/hooks";

import { jetstream } from "../../api/client";
import type { Consumer } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { href, navigate } from "../../lib/router";
import { DURATION, readLimit } from "../../lib/units";

interface Props {
  consumer: Consumer;
}

export function PauseDialog({ consumer: { stream_name, name } }: Props) {
  const [duration, setDuration] = useState("1h");
  const pause = async () => {
    const nanos = readLimit("The duration", duration, DURATION);
    if (!nanos) throw new Error("The duration must be more than 0.");
    const pause_until = new Date(Date.now() + Number(nanos / 1_000_000n)).toISOString();
    await jetstream(`CONSUMER.PAUSE.${stream_name}.${name}`, { pause_until });
    return `Paused ${name}.`;
  };
  return (
    <FormDialog title={`Pause ${name}`} submit="Pause" action={pause}>
      <p>The consumer delivers nothing until the time is up or you resume it. Its clients stay connected.</p>
      <Input
        label="Duration"
        required
        hint="For example 90s, 30m, 12h or 7d."
        value={duration}
        onChange={setDuration}
      />
    </FormDialog>
  );
}

export function ResumeDialog({ consumer: { stream_name, name } }: Props) {
  const resume = async () => {
    await jetstream(`CONSUMER.PAUSE.${stream_name}.${name}`, {});
    return `Resumed ${name}.`;
  };
  return (
    <FormDialog title={`Resume ${name}`} submit="Resume" action={resume}>
      <p>The consumer continues where it was paused.</p>
    </FormDialog>
  );
}

export function DeleteDialog({ consumer: { stream_name, name } }: Props) {
  const remove = async () => {
    await jetstream(`CONSUMER.DELETE.${stream_name}.${name}`);
    navigate(href(["consumers", stream_name]));
    return `Deleted ${name}.`;
  };
  return (
    <FormDialog title={`Delete ${name}`} submit="Delete" confirm={name} action={remove}>
      <p>
        This permanently deletes the consumer and its position. A stream with interest retention also drops
        the messages that no other consumer needs.
      </p>
    </FormDialog>
  );
}
