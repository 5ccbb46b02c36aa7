import { useState } from "preact/hooks";

import { get } from "../../api/client";
import type { OverviewReport } from "../../api/overview";
import { useSession } from "../../api/session";
import { streamLink } from "../../api/streams";
import { BYTE_STEPS, Chart } from "../../components/Chart";
import { Icon } from "../../components/Icon";
import { Badge, Card, Figures, Page } from "../../components/Page";
import { Loaded, Notice } from "../../components/States";
import { Text, Time } from "../../components/Text";
import { bytes, count, NONE, rate, seconds } from "../../lib/format";
import { useQuery } from "../../lib/query";
import { href } from "../../lib/router";
import { type History, type Metric, record } from "./history";
import { Runbook } from "./Runbook";
import { Servers } from "./Servers";

const PROBLEMS_SHOWN = 5;

async function load(signal: AbortSignal, previous?: { history: History }) {
  const report = await get<OverviewReport>("overview", {}, signal);
  return { report, history: await record(previous?.history, report, signal) };
}

export function Overview({ path: [page, name] }: { path: string[] }) {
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
            <Problems report={report} />
            <Totals report={report} />
            <Charts points={history.points} />
            <Servers report={report} cpu={history.cpu} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Problems({ report: { problems, problems_total, scope } }: { report: OverviewReport }) {
  const current = useSession();
  const [showsAll, setShowsAll] = useState(false);
  if (problems_total === 0)
    return (
      <Notice tone="good">{scope === "server" ? "This server reports no problems." : "No problems."}</Notice>
    );
  const toggle = problems.length > PROBLEMS_SHOWN && (
    <button class="small" onClick={() => setShowsAll(!showsAll)}>
      {showsAll ? "Show fewer" : `Show ${problems.length} of ${count(problems_total)}`}
    </button>
  );
  return (
    <Card title="Problems" actions={toggle}>
      <ul class="problems">
        {problems
          .slice(0, showsAll ? undefined : PROBLEMS_SHOWN)
          .map(({ severity, text, account, stream, since, runbook }, at) => (
            <li key={at} class={severity === "error" ? "bad" : "warn"}>
              <Icon name="alert" />
              <span class="visually-hidden">{severity}: </span>
              <div>
                <Text value={text} />
                <div class="muted">
                  {since && (
                    <>
                      Since <Time value={since} />
                      {" · "}
                    </>
                  )}
                  Runbook:{" "}
                  <a href={href(["overview", "runbooks", runbook])}>
                    <Text value={runbook} />
                  </a>
                </div>
              </div>
              {account && stream && <a href={streamLink(current, account, stream)}>View stream</a>}
            </li>
          ))}
      </ul>
    </Card>
  );
}

function Totals({ report: { servers, meta_leader, scope } }: { report: OverviewReport }) {
  const reports = servers.flatMap(({ report }) => report ?? []);
  const sum = (values: number[]) => values.reduce((sum, value) => sum + value, 0);
  const here = scope === "server" ? " here" : "";
  return (
    <Figures
      entries={[
        ["Servers online", `${servers.filter(({ online }) => online).length} of ${servers.length}`],
        ["Meta leader", <Text key="leader" value={meta_leader ?? NONE} />],
        [`Stream leaders${here}`, count(sum(reports.map(({ leaders }) => leaders)))],
        [`Clients${here}`, count(sum(reports.map(({ connections }) => connections)))],
        [`Disk used${here}`, bytes(sum(reports.map(({ disk }) => disk?.used ?? 0)))],
      ]}
    />
  );
}

const byteRate = (value: number) => `${bytes(value)}/s`;

function Charts({ points }: { points: History["points"] }) {
  const times = points.map(({ time }) => time);
  const line = (label: string, metric: Metric) => ({ label, values: points.map((point) => point[metric]) });
  return (
    <div class="columns">
      <Chart
        title="Message rate"
        times={times}
        format={rate}
        series={[line("in", "in_msgs"), line("out", "out_msgs")]}
      />
      <Chart
        title="Throughput"
        times={times}
        format={byteRate}
        steps={BYTE_STEPS}
        series={[line("in", "in_bytes"), line("out", "out_bytes")]}
      />
      <Chart
        title="Commit latency"
        times={times}
        format={seconds}
        series={[line("p50", "p50"), line("p99", "p99")]}
      />
    </div>
  );
}
