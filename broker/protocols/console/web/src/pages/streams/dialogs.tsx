/** The actions on a stream, apart from editing and purging it. */

import { jetstream } from "../../api/client";
import { FormDialog } from "../../components/Dialog";
import { href, navigate } from "../../lib/router";

export function DeleteDialog({ name }: { name: string }) {
  const remove = async () => {
    await jetstream(`STREAM.DELETE.${name}`);
    navigate(href(["streams"]));
    return `Deleted ${name}.`;
  };
  return (
    <FormDialog title={`Delete ${name}`} submit="Delete" confirm={name} action={remove}>
      <p>This permanently deletes the stream, its messages and its consumers.</p>
    </FormDialog>
  );
}

export function StepDownDialog({ name }: { name: string }) {
  const stepDown = async () => {
    await jetstream(`STREAM.LEADER.STEPDOWN.${name}`);
    return `The leader of ${name} stepped down.`;
  };
  return (
    <FormDialog title={`Step down the leader of ${name}`} submit="Step down" action={stepDown}>
      <p>The leader hands the stream and its consumers over to another replica. Publishes wait meanwhile.</p>
    </FormDialog>
  );
}
