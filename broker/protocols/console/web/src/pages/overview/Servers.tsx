import { jetstream } from "../../api/client";
import type { OverviewReport, Server } from "../../api/overview";
import { useSession } from "../../api/session";
import { Action } from "../../components/Action";
import { FormDialog } from "../../components/Dialog";
import { Badge, Card, Meter } from "../../components/Page";
import { ServerLink } from "../../components/ServerLink";
import { type Column, Table } from "../../components/Table";
import { Clipped, Text } from "../../components/Text";
import { bytes, count, localTime, NONE, seconds } from "../../lib/format";
import { visible } from "../../lib/invisible";

/** With fewer days left, a certificate is in the list of problems. */
const CERTIFICATE_DAYS_MIN = 14;

/** `cpu` has the cores that each server keeps busy. */
export function Servers({
  report: { servers, meta_leader, scope },
  cpu,
}: {
  report: OverviewReport;
  cpu: Map<string, number>;
}) {
  const columns: Column<Server>[] = [
    { title: "Server", cell: ({ name }) => <ServerLink name={name} /> },
    { title: "Status", cell: (server) => <ServerStatus server={server} metaLeader={meta_leader} /> },
    { title: "Zone", optional: true, cell: ({ report }) => <Clipped value={report?.zone ?? NONE} /> },
    {
      title: "Version",
      optional: true,
      cell: ({ report }) =>
        report ? (
          <>
            <Clipped value={report.version} />
            <small>
              up {seconds(Math.floor((Date.parse(report.now) - Date.parse(report.start)) / 1000))}
            </small>
          </>
        ) : (
          NONE
        ),
    },
    { title: "Disk", cell: (server) => <Disk server={server} /> },
    { title: "Leaders", kind: "number", cell: ({ report }) => count(report?.leaders) },
    { title: "Replicas", kind: "number", optional: true, cell: ({ report }) => count(report?.replicas) },
    { title: "Clients", kind: "number", optional: true, cell: ({ report }) => count(report?.connections) },
    {
      title: "CPU",
      kind: "number",
      optional: true,
      cell: (server) => <Cpu server={server} busy={cpu.get(server.name)} />,
    },
    {
      title: "Memory",
      kind: "number",
      optional: true,
      cell: ({ report }) => bytes(report?.memory_bytes ?? undefined),
    },
    {
      title: "Certificate",
      kind: "number",
      optional: true,
      cell: (server) => <Certificate server={server} />,
    },
    {
      title: "Actions",
      kind: "actions",
      cell: ({ name }) => <DrainAction kind="small" name={name} servers={servers.length} />,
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

export function ServerStatus({
  server: { name, online },
  metaLeader,
}: {
  server: Server;
  metaLeader: string | null;
}) {
  return (
    <span class="inline">
      <Badge tone={online ? "good" : "bad"}>{online ? "Online" : "Offline"}</Badge>
      {name === metaLeader && (
        <span class="optional">
          <Badge tone="info">Meta leader</Badge>
        </span>
      )}
    </span>
  );
}

/** `servers` is their number in the cluster. */
export function DrainAction({ name, servers, kind }: { name: string; servers: number; kind?: "small" }) {
  const refusal = !useSession().operator
    ? "This needs a user of the system account."
    : servers < 2 && "There is no other server.";
  return (
    <Action kind={kind} label={`Drain ${name}`} refusal={refusal} dialog={<DrainDialog name={name} />}>
      Drain
    </Action>
  );
}

function Disk({ server }: { server: Server }) {
  const disk = server.report?.disk;
  if (!disk) return <>{NONE}</>;
  return (
    <div title={`Levee stores ${bytes(disk.used)} on this disk of ${bytes(disk.size)}.`}>
      <Meter label="Disk in use" used={disk.size - disk.free} total={disk.size} />
      <div class="optional">
        <small>{bytes(disk.free)} free</small>
      </div>
    </div>
  );
}

export function Cpu({ server: { report }, busy }: { server: Server; busy: number | undefined }) {
  if (busy === undefined) return <>{NONE}</>;
  return (
    <span title={`100% is one core. The server has ${count(report?.cores ?? undefined)}.`}>
      {Math.round(busy * 100)}%
    </span>
  );
}

/** The time that the first certificate to expire has left. The tooltip has all of them. */
function Certificate({ server: { report } }: { server: Server }) {
  const first = report?.certificates[0];
  if (!first) return <>{NONE}</>;
  const left = (Date.parse(first.expires) - Date.parse(report.now)) / 1000;
  const days = Math.floor(left / 86_400);
  const title = report.certificates
    .map(({ file, expires }) => `${visible(file)}: ${localTime(expires).slice(0, 16)}`)
    .join("\n");
  if (days >= CERTIFICATE_DAYS_MIN) return <span title={title}>{count(days)} d left</span>;
  return (
    <Badge tone={left > 0 ? "warn" : "bad"} title={title}>
      {left > 0 ? `${seconds(left)} left` : "Expired"}
    </Badge>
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
        The server remains in the cluster, and gets no new replicas until you run{" "}
        <code>levee server drain --undo</code> for it.
      </p>
    </FormDialog>
  );
}
