import { get } from "../../api/client";
import type { OverviewReport } from "../../api/overview";
import { Badge, Figures, Page } from "../../components/Page";
import { serverLink } from "../../components/ServerLink";
import { Loaded, Notice } from "../../components/States";
import { Text } from "../../components/Text";
import { bytes, count, NONE } from "../../lib/format";
import { useQuery } from "../../lib/query";
import { href } from "../../lib/router";
import { Charts } from "./Charts";
import { type History, record } from "./history";
import { Problems } from "./Problems";
import { Runbook } from "./Runbook";
import { ServerDetail } from "./ServerDetail";
import { Servers } from "./Servers";

async function load(signal: AbortSignal, previous?: { history: History }) {
  const report = await get<OverviewReport>("overview", {}, signal);
  return { report, history: await record(previous?.history, report, signal) };
}

export function Overview({ path: [page, name] }: { path: string[] }) {
  if (page === "servers" && name !== undefined) return <ServerDetail name={name} />;
  return page === "runbooks" && name !== undefined ? <Runbook name={name} /> : <Summary />;
}

function Summary() {
  const query = useQuery<{ report: OverviewReport; history: History }>([], load);
  const cluster = query.data?.report.cluster;
  return (
    <Page
      title="Overview"
      badges={
        cluster && (
          <Badge title="The cluster's name">
            <Text value={cluster} />
          </Badge>
        )
      }
    >
      <Loaded query={query}>
        {({ report, history }) => (
          <>
            {report.problems_total > 0 ? (
              <Problems problems={report.problems} total={report.problems_total} />
            ) : (
              <Notice tone="good">
                {report.scope === "server" ? "This server reports no problems." : "No problems."}
              </Notice>
            )}
            <Totals report={report} />
            <Charts points={history.points} />
            <Servers report={report} cpu={history.cpu} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Totals({ report: { servers, meta_leader, scope, stream_conditions } }: { report: OverviewReport }) {
  const reports = servers.flatMap(({ report }) => report ?? []);
  const sum = (values: number[]) => values.reduce((sum, value) => sum + value, 0);
  const here = scope === "server" ? " here" : "";
  return (
    <Figures
      entries={[
        ["Servers online", `${servers.filter(({ online }) => online).length} of ${servers.length}`],
        [
          `Streams${here}`,
          <a key="streams" href={href(["streams"])}>
            {conditionSummary(stream_conditions)}
          </a>,
        ],
        [
          "Meta leader",
          meta_leader === null ? (
            NONE
          ) : (
            <a key="leader" href={serverLink(meta_leader)}>
              <Text value={meta_leader} />
            </a>
          ),
        ],
        [`Stream leaders${here}`, count(sum(reports.map(({ leaders }) => leaders)))],
        [`Clients${here}`, count(sum(reports.map(({ connections }) => connections)))],
        [`Disk used${here}`, bytes(sum(reports.map(({ disk }) => disk?.used ?? 0)))],
      ]}
    />
  );
}

/** As in the last line of `levee status`. */
function conditionSummary({ working, at_risk, down }: OverviewReport["stream_conditions"]): string {
  const parts = [
    working > 0 && `${count(working)} working`,
    at_risk > 0 && `${count(at_risk)} at risk`,
    down > 0 ? `${count(down)} down` : at_risk > 0 && "none down",
  ];
  // A line may break only between the parts.
  return parts.flatMap((part) => (part ? part.replaceAll(" ", "\u00a0") : [])).join(", ") || "none";
}
