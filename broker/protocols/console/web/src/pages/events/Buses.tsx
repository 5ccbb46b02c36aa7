/** The gateway's triggers with their last errors, and its buses. */

import { grantedAccount, isInSystemAccount } from "../../api/access";
import { type Bus, filtersOf, listBuses, type Trigger, withStatus } from "../../api/gateway";
import { useSession } from "../../api/session";
import { Action } from "../../components/Action";
import { Search } from "../../components/Field";
import { InOtherAccounts } from "../../components/InOtherAccounts";
import { Badge, Card } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "../../components/Table";
import { Clipped, Text, Time } from "../../components/Text";
import { count, NONE } from "../../lib/format";
import { toJson } from "../../lib/json";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { CreateTriggerForm, DeleteTriggerDialog, EditTriggerForm } from "./TriggerForm";

const POLL_MS = 5_000;
/** A trigger also counts as failing for this long after a single error. */
const RECENT_MS = 60_000;

const TRIGGER_COLUMNS: Column<Trigger>[] = [
  {
    title: "Trigger",
    cell: ({ bus, name, status }) => (
      <>
        <b>
          <Clipped value={`${bus} / ${name}`} />
        </b>
        {status?.author ? (
          <div>
            <small>
              <Clipped value={`by ${status.author}`} />
            </small>
          </div>
        ) : null}
      </>
    ),
  },
  { title: "Status", cell: (trigger) => <TriggerStatus trigger={trigger} /> },
  { title: "Sink", optional: true, cell: ({ spec }) => <Clipped mono value={spec.sink} /> },
  { title: "Lag", kind: "number", optional: true, cell: ({ status }) => count(status?.lag) },
  { title: "In flight", kind: "number", optional: true, cell: ({ status }) => count(status?.in_flight) },
  {
    title: "Last error",
    kind: "fill",
    cell: ({ status }) =>
      status?.last_error ? (
        <div class="wrapped">
          <Text value={status.last_error.error} />{" "}
          <small>
            <Time relative value={status.last_error.time} />
          </small>
        </div>
      ) : status?.warning ? (
        <div class="wrapped">
          <Text value={status.warning} />
        </div>
      ) : (
        NONE
      ),
  },
  {
    title: "Links",
    kind: "actions",
    optional: true,
    cell: (trigger) => (
      <a href={href(["events", "tester"], { filters: toJson(filtersOf(trigger.spec), 2), bus: trigger.bus })}>
        Test filters
      </a>
    ),
  },
  {
    title: "Actions",
    kind: "actions",
    cell: (trigger) => (
      <>
        <Action kind="small" label={`Edit ${trigger.name}`} dialog={<EditTriggerForm trigger={trigger} />}>
          Edit
        </Action>
        <Action
          kind="small"
          label={`Delete ${trigger.name}`}
          dialog={<DeleteTriggerDialog trigger={trigger} />}
        >
          Delete
        </Action>
      </>
    ),
  },
];

const BUS_COLUMNS: Column<Bus>[] = [
  {
    title: "Bus",
    cell: ({ name }) => (
      <b>
        <Clipped value={name} />
      </b>
    ),
  },
  {
    title: "Stream",
    optional: true,
    cell: ({ stream }) => <Clipped value={stream} href={href(["streams", stream])} />,
  },
  { title: "Subject", kind: "fill", cell: ({ subject }) => <Clipped mono value={subject} /> },
  { title: "Schemas", optional: true, cell: ({ schema_mode }) => schema_mode ?? "off" },
  { title: "Triggers", kind: "number", optional: true, cell: ({ triggers }) => count(triggers.length) },
  {
    title: "Links",
    kind: "actions",
    cell: ({ stream }) => <a href={href(["messages", stream])}>Browse events</a>,
  },
];

export function Buses() {
  const session = useSession();
  if (session.gateway)
    return isInSystemAccount(session) ? <InOtherAccounts what="Buses and triggers" /> : <Gateway />;
  return (
    <div class="card">
      <Empty title="The event gateway is off on this server">
        Turn it on with <code>{"levee { event_gateway { listen: … } }"}</code> in the configuration.
      </Empty>
    </div>
  );
}

function Gateway() {
  const account = grantedAccount(useSession());
  const search = useRoute().params.q?.toLowerCase() ?? "";
  const offset = useOffset();
  const load = async (signal: AbortSignal) => {
    const buses = await listBuses(signal);
    const matching = buses
      .flatMap(({ triggers }) => triggers)
      .filter(({ bus, name }) => `${bus} / ${name}`.toLowerCase().includes(search));
    const page = await withStatus(matching.slice(offset, offset + PAGE_ROWS), signal);
    return {
      buses,
      total: matching.length,
      triggers: page.toSorted((a, b) => Number(isTroubled(b)) - Number(isTroubled(a))),
    };
  };
  return (
    <Loaded query={useQuery([search, offset], load, { everyMs: POLL_MS, group: "buses" })}>
      {({ buses, triggers, total }) =>
        buses.length === 0 ? (
          <div class="card">
            <Empty title={account ? `No buses in account ${account}` : "No buses"}>
              Create one with <code>PUT /v1/buses/NAME</code> on the gateway, or with <code>levee apply</code>
              .
            </Empty>
          </div>
        ) : (
          <>
            <Card
              title="Triggers"
              actions={
                <>
                  <Search label="Search triggers" />
                  <Action kind="primary" dialog={<CreateTriggerForm buses={buses.map(({ name }) => name)} />}>
                    Create trigger
                  </Action>
                </>
              }
            >
              {total > 0 ? (
                <Table
                  label="Triggers"
                  columns={TRIGGER_COLUMNS}
                  rows={triggers}
                  rowKey={({ bus, name }) => `${bus} ${name}`}
                />
              ) : (
                <Empty title={search ? "No matching triggers" : "No triggers"} />
              )}
              <Pager total={total} />
            </Card>
            <Card title="Buses">
              <Table label="Buses" columns={BUS_COLUMNS} rows={buses} rowKey={({ name }) => name} />
            </Card>
          </>
        )
      }
    </Loaded>
  );
}

function isTroubled({ status }: Trigger): boolean {
  if (!status) return false;
  return (
    status.state !== "running" ||
    status.failing !== undefined ||
    (!!status.last_error && Date.now() - Date.parse(status.last_error.time) < RECENT_MS)
  );
}

function TriggerStatus({ trigger }: { trigger: Trigger }) {
  switch (trigger.status?.state) {
    case "running":
      return isTroubled(trigger) ? (
        <Badge tone="bad" title={trigger.status.failing ?? "It had an error within the last minute."}>
          Failing
        </Badge>
      ) : (
        <Badge tone="good">Running</Badge>
      );
    case "paused":
      return <Badge tone="warn">Paused</Badge>;
    case "suspended":
      return (
        <Badge tone="bad" title="Its author has no access. Its events wait until a permitted user writes it.">
          Suspended
        </Badge>
      );
    case "failed":
      return (
        <Badge tone="bad" title="It exceeds a limit of this release, and must be replaced.">
          Failed
        </Badge>
      );
    case "standby":
      return <Badge title="Its bus is a standby, so it runs in another site.">Standby</Badge>;
    case "waiting":
      return (
        <Badge tone="warn" title="No server dispatches it at present.">
          Waiting
        </Badge>
      );
    default:
      return <Badge>Unknown</Badge>;
  }
}
