/** The keys of a key-value bucket, and the history of the selected one. */

import type { Message } from "../../api/messages";
import { Action } from "../../components/Action";
import { Search } from "../../components/Field";
import { Page } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Panel } from "../../components/Panel";
import { Empty, Loaded } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped, Time } from "../../components/Text";
import { count } from "../../lib/format";
import { useQuery } from "../../lib/query";
import { href, hrefWith, useRoute } from "../../lib/router";
import { useMessage } from "../messages/MessagePanel";
import { Payload } from "../messages/Payload";
import { frozenReason, RoleNotice, useStream } from "../streams/role";
import { BucketActions } from "./BucketForm";
import { DeleteKeyDialog, PutKeyDialog } from "./keyDialogs";
import { loadHistory, removal, Value } from "./revisions";

const POLL_MS = 5_000;

interface Key {
  key: string;
  revisions: number;
  message: Message;
}

const KEY_COLUMNS: Column<Key>[] = [
  {
    title: "Key",
    cell: ({ key }) => <Clipped mono value={key} href={hrefWith({ key, revision: undefined })} />,
  },
  { title: "Value", kind: "fill", cell: ({ message }) => <Value message={message} /> },
  { title: "Revisions", kind: "number", optional: true, cell: ({ revisions }) => count(revisions) },
  { title: "Updated", kind: "number", cell: ({ message }) => <Time relative value={message.time} /> },
];

const HISTORY_COLUMNS: Column<Message>[] = [
  { title: "Revision", cell: ({ seq }) => <a href={hrefWith({ revision: seq })}>{String(seq)}</a> },
  { title: "Value", kind: "fill", cell: (message) => <Value message={message} /> },
  { title: "Time", kind: "number", cell: ({ time }) => <Time value={time} /> },
];

export function Keys({ bucket }: { bucket: string }) {
  const selected = useRoute().params.key;
  const stream = useStream(`KV_${bucket}`);
  return (
    <Page
      title={bucket}
      parent={{ title: "Buckets", href: href(["buckets"]) }}
      actions={
        <>
          <BucketActions kind="kv" stream={stream} />
          <Action kind="primary" refusal={frozenReason(stream)} dialog={<PutKeyDialog bucket={bucket} />}>
            Put key
          </Action>
        </>
      }
    >
      <RoleNotice stream={stream} />
      <div class="split">
        <div class="card">
          <header>
            <Search label="Search keys" />
          </header>
          <PagedList
            label="Keys"
            route="keys"
            everyMs={POLL_MS}
            partialNote="The bucket has more keys than can be listed. Search with a wildcard, as in users.42.>, to reach the others."
            params={{ bucket }}
            columns={KEY_COLUMNS}
            rowKey={({ key }) => key}
            isSelected={({ key }) => key === selected}
            empty={<Empty title="The bucket has no keys" />}
          />
        </div>
        {selected !== undefined && <KeyPanel bucket={bucket} name={selected} frozen={frozenReason(stream)} />}
      </div>
    </Page>
  );
}

function KeyPanel({ bucket, name, frozen }: { bucket: string; name: string; frozen: string | false }) {
  const { revision } = useRoute().params;
  const stream = `KV_${bucket}`;
  const query = useQuery([stream, name], (signal) => loadHistory(bucket, name, signal), { everyMs: POLL_MS });
  const history = query.data ?? [];
  const [latest] = history;
  const shown = history.find(({ seq }) => String(seq) === revision) ?? latest;
  const actions = latest && (
    <>
      <Action
        kind="small"
        dialog={<PutKeyDialog bucket={bucket} name={name} latest={latest} />}
        refusal={
          frozen || (latest.truncated && "The value is too large to edit here. “Put key” replaces it.")
        }
      >
        Edit
      </Action>
      <Action
        kind="small"
        dialog={<DeleteKeyDialog bucket={bucket} name={name} />}
        refusal={frozen || (removal(latest) !== undefined && "The key is already deleted.")}
      >
        Delete
      </Action>
    </>
  );
  return (
    <Panel title={name} close={{ key: undefined, revision: undefined }} actions={actions}>
      <Loaded query={query}>
        {() =>
          shown ? (
            <>
              {!removal(shown) && <Revision stream={stream} seq={String(shown.seq)} name={name} />}
              <Table
                label="History"
                columns={HISTORY_COLUMNS}
                rows={history}
                rowKey={({ seq }) => String(seq)}
                isSelected={(message) => message === shown}
              />
            </>
          ) : (
            <Empty title="The bucket has no such key" />
          )
        }
      </Loaded>
    </Panel>
  );
}

function Revision({ stream, seq, name }: { stream: string; seq: string; name: string }) {
  return (
    <div class="card-body">
      <Loaded query={useMessage(stream, seq)}>
        {(message) => <Payload message={message} fileName={name} />}
      </Loaded>
    </div>
  );
}
