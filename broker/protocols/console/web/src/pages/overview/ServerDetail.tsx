/** One server: its problems, its load, and the streams and clients that it has. */

import { get } from "../../api/client";
import type { OverviewReport, ServerReport } from "../../api/overview";
import { useSession } from "../../api/session";
import { Search } from "../../components/Field";
import { Card, Facts, Figures, Page, Tabs } from "../../components/Page";
import { Empty, Loaded, Notice } from "../../components/States";
import { Text, Time } from "../../components/Text";
import { bytes, count } from "../../lib/format";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { ClientTable } from "../Clients";
import { StreamTable } from "../streams/Streams";
import { Charts } from "./Charts";
import { type History, record } from "./history";
import { Problems } from "./Problems";
import { Cpu, DrainAction, ServerStatus } from "./Servers";

const TABS = { summary: "Summary", streams: "Streams", clients: "Clients" };

interface Data {
  report: OverviewReport;
  history: History;
}

export function ServerDetail({ name }: { name: string }) {
  const { tab = "summary" } = useRoute().params;
  const query = useQuery<Data>([name], async (signal, previous) => {
    const report = await get<OverviewReport>("overview", {}, signal);
    return { report, history: await record(previous?.history, report, signal, name) };
  });
  const report = query.data?.report;
  const server = report?.servers.find((one) => one.name === name);
  return (
    <Page
      title={name}
      parent={{ title: "Overview", href: href(["overview"]) }}
      badges={report && server && <ServerStatus server={server} metaLeader={report.meta_leader} />}
      actions={report && server && <DrainAction name={name} servers={report.servers.length} />}
    >
      <Loaded query={query}>
        {(data) =>
          server ? (
            <>
              <Tabs
                label="Server"
                titles={TABS}
                current={tab}
                link={(tab) => href(["overview", "servers", name], { tab })}
              />
              {tab === "streams" ? (
                <ServerStreams name={name} />
              ) : tab === "clients" ? (
                <Card title="Clients" actions={<Search label="Search clients" />}>
                  <ClientTable server={name} />
                </Card>
              ) : (
                <Summary {...data} name={name} />
              )}
            </>
          ) : (
            <Empty title="Not found">The cluster has no such server.</Empty>
          )
        }
      </Loaded>
    </Page>
  );
}

function ServerStreams({ name }: { name: string }) {
  return (
    <Card title="Streams with a replica here" actions={<Search label="Search streams" />}>
      <StreamTable server={name} />
    </Card>
  );
}

function Summary({ name, report: { servers, problems, scope }, history }: Data & { name: string }) {
  const { access } = useSession();
  const server = servers.find((one) => one.name === name);
  const own = problems.filter((problem) => problem.server === name);
  const isHidden = scope === "server" && server?.online;
  return (
    <>
      {own.length > 0 && <Problems problems={own} total={own.length} />}
      {server?.report ? (
        <>
          <Figures
            entries={[
              ["Clients", count(server.report.connections)],
              ["Stream leaders", count(server.report.leaders)],
              ["Replicas", count(server.report.replicas)],
              ["CPU", <Cpu key="cpu" server={server} busy={history.cpu.get(name)} />],
              ["Memory", bytes(server.report.memory_bytes ?? undefined)],
              ["Disk used", bytes(server.report.disk?.used)],
            ]}
          />
          <Charts points={history.points} />
          <Details report={server.report} />
        </>
      ) : (
        <Notice tone="info">
          {!isHidden
            ? "The server does not respond, so it has no figures."
            : access === "anonymous"
              ? "Log in to the system account for the figures of another server."
              : "Only the system account sees the figures of another server."}
        </Notice>
      )}
      {server && !server.online && <ServerStreams name={name} />}
    </>
  );
}

function Details({
  report: { version, start, zone, tags, disk, cores, id, certificates },
}: {
  report: ServerReport;
}) {
  return (
    <Card title="Details">
      <Facts
        entries={[
          ["Version", <Text key="version" value={version} />],
          ["Started", <Time key="start" value={start} />],
          zone !== null && ["Zone", <Text key="zone" value={zone} />],
          tags.length > 0 && ["Tags", <Text key="tags" value={tags.join(", ")} />],
          disk !== null && ["Disk", `${bytes(disk.free)} free of ${bytes(disk.size)}`],
          cores !== null && ["Cores", count(cores)],
          certificates.length > 0 && [
            "Certificates",
            certificates.map(({ file, expires }, at) => (
              <div key={at}>
                <Text value={file} /> expires at <Time value={expires} />
              </div>
            )),
          ],
          ["ID", <code key="id">{id}</code>],
        ]}
      />
    </Card>
  );
}
