import { jetstream } from "../../api/client";
import type { OverviewReport, Server } from "../../api/overview";
import { useSession } from "../../api/session";
import { Action } from "../../components/Action";
import { FormDialog } from "../../components/Dialog";
import { Badge, Card, Meter } from "../../components/Page";
import { type Column, Table } from "../../components/Table";
import { Clipped, Text } from "../../components/Text";
import { bytes, count, NONE, seconds } from "../../lib/format";

export function Servers({ report: { servers, meta_leader, scope } }: { report: OverviewReport }) {
  const { operator } = useSession();
  const refusal = !operator
    ? "This needs a user of the system account."
    : servers.length < 2 && "There is no other server.";
  const columns: Column<Server>[] = [
    {
      title: "Server",
      cell: ({ name }) => (
        <b>
          <Clipped value={name} />
        </b>
      ),
    },
    {
      title: "Status",
      cell: ({ name, online }) => (
        <span class="inline">
          <Badge tone={online ? "good" : "bad"}>{online ? "Online" : "Offline"}</Badge>
          {name === meta_leader && (
            <span class="optional">
              <Badge tone="info">Meta leader</Badge>
            </span>
          )}
        </span>
      ),
    },
    { title: "Zone", optional: true, cell: ({ report }) => <Clipped value={report?.zone ?? NONE} /> },
    { title: "Version", optional: true, cell: ({ report }) => report?.version ?? NONE },
    {
      title: "Uptime",
      optional: true,
      cell: ({ report }) =>
        report ? seconds(Math.floor((Date.parse(report.now) - Date.parse(report.start)) / 1000)) : NONE,
    },
    { title: "Disk", cell: (server) => <Disk server={server} /> },
    { title: "Leaders", kind: "number", cell: ({ report }) => count(report?.leaders) },
    { title: "Replicas", kind: "number", optional: true, cell: ({ report }) => count(report?.replicas) },
    { title: "Clients", kind: "number", optional: true, cell: ({ report }) => count(report?.connections) },
    {
      title: "Actions",
      kind: "actions",
      cell: ({ name }) => (
        <Action kind="small" label={`Drain ${name}`} refusal={refusal} dialog={<DrainDialog name={name} />}>
          Drain
        </Action>
      ),
    },
  ];
  const note = scope === "server" && servers.length > 1 && (
    <small>The figures are this server’s. Log in for those of the cluster.</small>
  );
  const offlineFirst = servers.toSorted((a, b) => Number(a.online) - Number(b.online));
  return (
    <Card title="Servers" actions={note}>
      <Table label="Servers" columns={columns} rows={offlineFirst} rowKey={({ name }) => name} />
    </Card>
  );
}

function Disk({ server }: { server: Server }) {
  const disk = server.report?.disk;
  if (!disk) return <>{NONE}</>;
  return (
    <span class="inline" title={`Levee stores ${bytes(disk.used)} on this disk of ${bytes(disk.size)}.`}>
      <Meter label="Disk in use" used={disk.size - disk.free} total={disk.size} />
      <span class="optional">{bytes(disk.free)} free</span>
    </span>
  );
}

function DrainDialog({ name }: { name: string }) {
  const drain = async () => {
    await jetstream("SERVER.EVACUATE", { peer: name });
    return `Draining ${name}. Its replica count falls as the moves complete.`;
  };
  return (
    <FormDialog title={`Drain ${name}`} submit="Drain" confirm={name} action={drain}>
      <p>
        This moves the replicas of{" "}
        <b>
          <Text value={name} />
        </b>{" "}
        to other servers. A replica stays if no other server can take it, as with three replicas on three
        servers.
      </p>
      <p>
        The server remains in the cluster. Give it the tag <code>!jetstream</code> first, or it may get new
        replicas.
      </p>
    </FormDialog>
  );
}
