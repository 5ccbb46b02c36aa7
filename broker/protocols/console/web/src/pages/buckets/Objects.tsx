/** The objects of an object store. */

import { useState } from "preact/hooks";

import { find } from "../../api/client";
import { sendInSession } from "../../api/session";
import { Action } from "../../components/Action";
import { Dialog, FormDialog, openDialog } from "../../components/Dialog";
import { FileInput, Input, Search } from "../../components/Field";
import { Badge, Page } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty, Notice } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped, Text, Time } from "../../components/Text";
import { download } from "../../lib/bytes";
import { bytes } from "../../lib/format";
import { asError } from "../../lib/query";
import { href } from "../../lib/router";
import { frozenReason, RoleNotice, useStream } from "../streams/role";
import { BucketActions } from "./BucketForm";

const POLL_MS = 10_000;
const TRANSFER_TIMEOUT_MS = 600_000;

interface ObjectInfo {
  name: string;
  size: number;
  digest?: string;
  mtime: string;
  deleted?: boolean;
}

interface Target {
  bucket: string;
  name: string;
}

export function Objects({ bucket }: { bucket: string }) {
  const stream = useStream(`OBJ_${bucket}`);
  const columns: Column<ObjectInfo>[] = [
    {
      title: "Name",
      kind: "fill",
      cell: ({ name }) => (
        <div class="wrapped">
          <Text value={name} />
        </div>
      ),
    },
    {
      title: "Digest",
      optional: true,
      cell: ({ digest }) => (
        <span class="muted">
          <Clipped mono value={digest ?? ""} />
        </span>
      ),
    },
    { title: "Size", kind: "number", cell: ({ size }) => bytes(size) },
    {
      title: "Modified",
      kind: "number",
      optional: true,
      cell: ({ mtime }) => <Time relative value={mtime} />,
    },
    {
      title: "Actions",
      kind: "actions",
      cell: ({ name, deleted }) =>
        deleted ? (
          <Badge>Deleted</Badge>
        ) : (
          <>
            <DownloadButton bucket={bucket} name={name} />
            <Action
              kind="small"
              label={`Delete ${name}`}
              refusal={frozenReason(stream)}
              dialog={<DeleteDialog bucket={bucket} name={name} />}
            >
              Delete
            </Action>
          </>
        ),
    },
  ];
  return (
    <Page
      title={bucket}
      parent={{ title: "Buckets", href: href(["buckets"], { kind: "object" }) }}
      actions={
        <>
          <BucketActions kind="object" stream={stream} />
          <Action kind="primary" refusal={frozenReason(stream)} dialog={<PutDialog bucket={bucket} />}>
            Put object
          </Action>
        </>
      }
    >
      <RoleNotice stream={stream} />
      <div class="card">
        <header>
          <Search label="Search objects" />
        </header>
        <PagedList
          label="Objects"
          route="objects"
          everyMs={POLL_MS}
          partialNote="The store has more objects than can be listed and searched here."
          params={{ bucket }}
          columns={columns}
          rowKey={({ name }) => name}
          empty={<Empty title="The store has no objects" />}
        />
      </div>
    </Page>
  );
}

function DownloadButton({ bucket, name }: Target) {
  const [isBusy, setBusy] = useState(false);
  const save = async () => {
    if (isBusy) return;
    setBusy(true);
    try {
      const content = await sendInSession("GET", "object", {
        params: { bucket, name },
        timeoutMs: TRANSFER_TIMEOUT_MS,
      });
      download(name, new Uint8Array(content));
    } catch (error) {
      openDialog(
        <Dialog title={`Download ${name}`}>
          <div class="dialog-body">
            <Notice tone="bad">{asError(error).message}</Notice>
          </div>
        </Dialog>,
      );
    }
    setBusy(false);
  };
  return (
    <button class="small" aria-label={`Download ${name}`} aria-busy={isBusy} onClick={() => void save()}>
      Download
    </button>
  );
}

function PutDialog({ bucket }: { bucket: string }) {
  const [file, setFile] = useState<File>();
  const [typed, setTyped] = useState("");
  const [existing, setExisting] = useState<string>();
  const name = typed || (file?.name ?? "");
  const put = async () => {
    const isSame = (object: ObjectInfo) => object.name === name && !object.deleted;
    if (existing !== name && (await find("objects", { bucket, search: name }, isSame))) {
      setExisting(name);
      throw new Error(`${name} already exists. Type its name to replace it.`);
    }
    await sendInSession("PUT", "object", {
      params: { bucket, name },
      body: file,
      timeoutMs: TRANSFER_TIMEOUT_MS,
    });
    return `Stored ${name}.`;
  };
  return (
    <FormDialog
      title={`Put an object in ${bucket}`}
      submit="Put"
      confirm={existing === name ? name : undefined}
      action={put}
    >
      <FileInput label="File" onChange={setFile} />
      <Input
        label="Object name"
        placeholder={file?.name ?? "the file's name"}
        value={typed}
        onChange={setTyped}
      />
    </FormDialog>
  );
}

function DeleteDialog({ bucket, name }: Target) {
  const remove = async () => {
    await sendInSession("DELETE", "object", { params: { bucket, name } });
    return `Deleted ${name}.`;
  };
  return (
    <FormDialog title={`Delete ${name}`} submit="Delete" confirm={name} action={remove}>
      <p>This deletes the object’s data permanently.</p>
    </FormDialog>
  );
}
