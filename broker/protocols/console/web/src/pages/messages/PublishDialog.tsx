import { useState } from "preact/hooks";

import { get } from "../../api/client";
import { type Header, publish } from "../../api/messages";
import type { Stream } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { Text } from "../../components/Text";
import { useQuery } from "../../lib/query";
import { draftBytes, EMPTY_DRAFT, PayloadInput } from "./PayloadInput";

export function PublishDialog({ stream }: { stream: string }) {
  const [subject, setSubject] = useState("");
  const [headers, setHeaders] = useState("");
  const [draft, setDraft] = useState(EMPTY_DRAFT);
  const info = useQuery([stream], (signal) => get<Stream>("stream", { name: stream }, signal), {
    everyMs: "once",
  });
  const subjects = info.data?.config.subjects?.slice(0, 5).join(", ");
  const send = async () => {
    const ack = await publish(subject.trim(), readHeaders(headers), draftBytes(draft), stream);
    return ack.duplicate
      ? `Not stored: it is a duplicate of message ${ack.seq} in ${ack.stream}.`
      : `Stored as message ${ack.seq} in ${ack.stream}.`;
  };
  return (
    <FormDialog title={`Publish to ${stream}`} submit="Publish" action={send}>
      <Input
        label="Subject"
        required
        hint={
          subjects ? (
            <>
              The stream stores{" "}
              <code>
                <Text value={subjects} />
              </code>
            </>
          ) : (
            "The stream must capture it."
          )
        }
        value={subject}
        onChange={setSubject}
      />
      <Input label="Headers" rows={2} placeholder="Name: value" value={headers} onChange={setHeaders} />
      <PayloadInput label="Payload" draft={draft} onChange={setDraft} />
    </FormDialog>
  );
}

function readHeaders(text: string): Header[] {
  return text
    .split("\n")
    .filter((line) => line.trim())
    .map((line) => {
      const colon = line.indexOf(":");
      if (colon < 1) throw new Error(`The header “${line}” must have the form “Name: value”.`);
      return [line.slice(0, colon).trim(), line.slice(colon + 1).trim()];
    });
}
