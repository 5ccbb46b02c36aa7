/** Browsing and searching a stream. The URL has the start, the filter, the search, the selected message and its view. */

import { useState } from "preact/hooks";

import { readRefusal } from "../../api/access";
import { cursorTime } from "../../api/messages";
import { useSession } from "../../api/session";
import { storingStream } from "../../api/streams";
import { Action } from "../../components/Action";
import { Input, Select } from "../../components/Field";
import { Page } from "../../components/Page";
import { Empty } from "../../components/States";
import { StreamPicker } from "../../components/StreamPicker";
import { localTime } from "../../lib/format";
import { refresh } from "../../lib/query";
import { href, hrefWith, navigate, type Route, useRoute } from "../../lib/router";
import { frozenReason, RoleNotice, useStream } from "../streams/role";
import { LiveList, MessageList } from "./MessageList";
import { MessagePanel } from "./MessagePanel";
import { PublishDialog } from "./PublishDialog";
import { SearchResults } from "./SearchResults";

const STARTS = { newest: "Newest", oldest: "Oldest", sequence: "Sequence", time: "Time" };
/** Each partition has its own sequences. */
const TIME_STARTS = { newest: STARTS.newest, oldest: STARTS.oldest, time: STARTS.time };
type Start = keyof typeof STARTS;
const NO_SEARCH = {
  payload: undefined,
  header: undefined,
  value: undefined,
  until: undefined,
  offset: undefined,
};

export function Messages({ path: [stream] }: { path: string[] }) {
  if (stream !== undefined) return <Browser stream={stream} />;
  return (
    <Page title="Messages">
      <StreamPicker
        label="Streams"
        kind="all"
        link={(name) => href(["messages", name])}
        empty={
          <Empty title="No streams">
            Create one on the <a href={href(["streams"])}>Streams</a> page.
          </Empty>
        }
      />
    </Page>
  );
}

function Browser({ stream }: { stream: string }) {
  const { params } = useRoute();
  const refusal = readRefusal(useSession(), params.account);
  const details = useStream(stream);
  const [submissions, setSubmissions] = useState(0);
  const parent = { title: "Messages", href: href(["messages"]) };
  if (refusal)
    return (
      <Page title={stream} parent={parent}>
        <Empty title="Not permitted">{refusal}</Empty>
      </Page>
    );
  const { subject, payload, header, value, from, until } = params;
  const search =
    (payload ?? header ?? value) === undefined
      ? undefined
      : { stream, subject, payload, header, value, from, until };
  const isLive = !search && params.live !== undefined;
  const repeat = () => {
    setSubmissions(submissions + 1);
    refresh();
  };
  const toggleLive = () =>
    navigate(hrefWith({ ...NO_SEARCH, live: isLive ? undefined : 1, from: undefined, before: undefined }));
  const actions = (
    <>
      <a class="button" href={href(["streams", stream])}>
        Stream details
      </a>
      <button aria-pressed={isLive} onClick={toggleLive}>
        Follow live
      </button>
      <Action kind="primary" refusal={frozenReason(details)} dialog={<PublishDialog stream={stream} />}>
        Publish
      </Action>
    </>
  );
  return (
    <Page title={stream} parent={parent} actions={actions}>
      <RoleNotice stream={details} />
      <Filters
        key={JSON.stringify([from, subject, payload, header, value])}
        params={params}
        isPartitioned={details?.partition_count !== undefined}
        onRepeat={repeat}
      />
      <div class="split">
        <div class="card">
          {search ? (
            <SearchResults key={JSON.stringify([search, submissions])} request={search} />
          ) : isLive ? (
            <LiveList stream={stream} />
          ) : (
            <MessageList stream={stream} />
          )}
        </div>
        {params.seq !== undefined && (
          <MessagePanel stream={storingStream(stream, params.partition)} seq={params.seq} />
        )}
      </div>
    </Page>
  );
}

function startOf(from: string | undefined): Start {
  if (from === undefined) return "newest";
  if (from === "all") return "oldest";
  return /^\d+$/.test(from) ? "sequence" : "time";
}

/** `onRepeat` is called if the form is submitted unchanged. */
function Filters({
  params,
  isPartitioned,
  onRepeat,
}: {
  params: Route["params"];
  isPartitioned: boolean;
  onRepeat: () => void;
}) {
  const { from, live } = params;
  const [subject, setSubject] = useState(params.subject ?? "");
  const [payload, setPayload] = useState(params.payload ?? "");
  const [header, setHeader] = useState(params.header ?? "");
  const [value, setValue] = useState(params.value ?? "");
  const isSearch = payload + header.trim() + value !== "";
  const [start, setStart] = useState(startOf(from));
  const [seq, setSeq] = useState(start === "sequence" ? (from ?? "") : "");
  const [time, setTime] = useState(
    localTime(start === "time" && from ? (cursorTime(from) ?? from) : Date.now())
      .slice(0, 19)
      .replace(" ", "T"),
  );
  const apply = (event: Event) => {
    event.preventDefault();
    const starts = { newest: undefined, oldest: "all", sequence: seq.trim(), time: new Date(time).toJSON() };
    const link = hrefWith({
      ...NO_SEARCH,
      subject: subject.trim(),
      payload,
      header: header.trim(),
      value,
      from: starts[start],
      before: undefined,
      live: start === "newest" && !isSearch ? live : undefined,
    });
    if (link === location.hash) onRepeat();
    else navigate(link);
  };
  return (
    <form class="toolbar" aria-label="Filter" onSubmit={apply}>
      <Input label="Subject" placeholder="all, or as orders.*" value={subject} onChange={setSubject} />
      <Input label="Payload contains" value={payload} onChange={setPayload} />
      <Input label="Header name" placeholder="any" value={header} onChange={setHeader} />
      <Input label="Header value contains" value={value} onChange={setValue} />
      <Select<string>
        label="Start at"
        options={isPartitioned ? TIME_STARTS : STARTS}
        value={start}
        onChange={(start) => setStart(start as Start)}
      />
      {start === "sequence" && (
        <Input label="Sequence" required pattern="\s*\d{1,20}\s*" value={seq} onChange={setSeq} />
      )}
      {start === "time" && (
        <Input label="Local time" type="datetime-local" required value={time} onChange={setTime} />
      )}
      <button type="submit">{isSearch ? "Search" : "Show"}</button>
    </form>
  );
}
