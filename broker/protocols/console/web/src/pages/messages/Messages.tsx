/** Browsing and searching a stream. The URL has the start, the filters, the search, the selected message and its view. */

import { useState } from "preact/hooks";

import { readRefusal } from "../../api/access";
import { cursorTime, type Selection } from "../../api/messages";
import { useSession } from "../../api/session";
import { storingStream, type Stream } from "../../api/streams";
import { Action } from "../../components/Action";
import { Input, Select } from "../../components/Field";
import { Page } from "../../components/Page";
import { PartitionSelect } from "../../components/PartitionSelect";
import { Empty } from "../../components/States";
import { StreamPicker } from "../../components/StreamPicker";
import { localTime } from "../../lib/format";
import { refresh } from "../../lib/query";
import { href, hrefWith, navigate, type Route, useRoute } from "../../lib/router";
import { readSequence } from "../../lib/units";
import { HeldBack } from "../kafka/Transactions";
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
  where: undefined,
  header: undefined,
  value: undefined,
  until: undefined,
  offset: undefined,
};

export function Messages({ path: [stream] }: { path: string[] }) {
  if (stream !== undefined) return <StreamMessages stream={stream} />;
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

function StreamMessages({ stream }: { stream: string }) {
  const refusal = readRefusal(useSession(), useRoute().params.account);
  const details = useStream(stream);
  const actions = !refusal && (
    <>
      <a class="button" href={href(["streams", stream])}>
        Stream details
      </a>
      <BrowserActions stream={stream} details={details} />
    </>
  );
  return (
    <Page title={stream} parent={{ title: "Messages", href: href(["messages"]) }} actions={actions}>
      <HeldBack stream={stream} />
      <Browser stream={stream} details={details} />
    </Page>
  );
}

interface BrowserProps {
  stream: string;
  details: Stream | undefined;
}

function modeOf({ payload, where, header, value, live }: Route["params"]): "search" | "live" | "page" {
  if ((payload ?? where ?? header ?? value) !== undefined) return "search";
  return live === undefined ? "page" : "live";
}

export function BrowserActions({ stream, details }: BrowserProps) {
  const isLive = modeOf(useRoute().params) === "live";
  const toggleLive = () =>
    navigate(hrefWith({ ...NO_SEARCH, live: isLive ? undefined : 1, from: undefined, before: undefined }));
  return (
    <>
      <button aria-pressed={isLive} onClick={toggleLive}>
        Follow live
      </button>
      <Action kind="primary" refusal={frozenReason(details)} dialog={<PublishDialog stream={stream} />}>
        Publish
      </Action>
    </>
  );
}

/** The URL's `only` is the one partition to read, and `partition` is that of the selected message in a page of all. */
export function Browser({ stream, details, isTopic = false }: BrowserProps & { isTopic?: boolean }) {
  const { params } = useRoute();
  const refusal = readRefusal(useSession(), params.account);
  const [submissions, setSubmissions] = useState(0);
  if (refusal) return <Empty title="Not permitted">{refusal}</Empty>;
  const { subject, payload, where, header, value, from, until, only, partition = only, seq } = params;
  const keysIn = (partition?: string) => (isTopic || partition !== undefined ? "true" : undefined);
  const selection: Selection = { stream: storingStream(stream, only), subject, keys: keysIn(only) };
  const search = { ...selection, payload, where, header, value, from, until };
  const mode = modeOf(params);
  const repeat = () => {
    setSubmissions(submissions + 1);
    refresh();
  };
  return (
    <>
      <RoleNotice stream={details} />
      <Filters
        key={JSON.stringify([from, only, subject, payload, where, header, value])}
        params={params}
        partitions={details?.partition_count}
        isTopic={isTopic}
        onRepeat={repeat}
      />
      <div class="split">
        <div class="card">
          {mode === "search" ? (
            <SearchResults key={JSON.stringify([search, submissions])} request={search} />
          ) : mode === "live" ? (
            <LiveList selection={selection} />
          ) : (
            <MessageList selection={selection} />
          )}
        </div>
        {seq !== undefined && (
          <MessagePanel stream={storingStream(stream, partition)} seq={seq} keys={keysIn(partition)} />
        )}
      </div>
    </>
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
  partitions,
  isTopic,
  onRepeat,
}: {
  params: Route["params"];
  partitions: number | undefined;
  isTopic: boolean;
  onRepeat: () => void;
}) {
  const { from, live } = params;
  const [subject, setSubject] = useState(params.subject ?? "");
  const [payload, setPayload] = useState(params.payload ?? "");
  const [where, setWhere] = useState(params.where ?? "");
  const [header, setHeader] = useState(params.header ?? "");
  const [value, setValue] = useState(params.value ?? "");
  const isSearch = payload + where.trim() + header.trim() + value !== "";
  const [only, setOnly] = useState(params.only);
  const [start, setStart] = useState(startOf(from));
  // The URL always has a sequence, which is one more than the offset.
  const [unit, shift] = isTopic || only !== undefined ? ["Offset", 1n] : ["Sequence", 0n];
  const given = readSequence(from ?? "");
  const [position, setPosition] = useState(given ? String(given - shift) : "");
  const selectPartition = (partition: string | undefined) => {
    setOnly(partition);
    if (partition === undefined && start === "sequence") setStart("newest");
  };
  const [time, setTime] = useState(
    localTime(start === "time" && from ? (cursorTime(from) ?? from) : Date.now())
      .slice(0, 19)
      .replace(" ", "T"),
  );
  const apply = (event: Event) => {
    event.preventDefault();
    const sequence = start === "sequence" ? BigInt(position) + shift : undefined;
    const starts = { newest: undefined, oldest: "all", sequence, time: new Date(time).toJSON() };
    const link = hrefWith({
      ...NO_SEARCH,
      ...(only !== params.only && { seq: undefined, partition: undefined }),
      only,
      subject: subject.trim(),
      payload,
      where: where.trim(),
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
      <Input label="Fields match" placeholder="such as total > 100" value={where} onChange={setWhere} />
      <Input label="Header name" placeholder="any" value={header} onChange={setHeader} />
      <Input label="Header value contains" value={value} onChange={setValue} />
      <PartitionSelect count={partitions} value={only} onChange={selectPartition} />
      <Select<string>
        label="Start at"
        options={partitions !== undefined && only === undefined ? TIME_STARTS : { ...STARTS, sequence: unit }}
        value={start}
        onChange={(start) => setStart(start as Start)}
      />
      {start === "sequence" && (
        <Input label={unit} required pattern="\s*\d{1,20}\s*" value={position} onChange={setPosition} />
      )}
      {start === "time" && (
        <Input label="Local time" type="datetime-local" required value={time} onChange={setTime} />
      )}
      <button type="submit">{isSearch ? "Search" : "Show"}</button>
    </form>
  );
}
