/** The Markdown that the runbooks use: paragraphs, flat lists, tables, code spans, bold text and links. All else stays text. */

import type { ComponentChildren } from "preact";

type RenderLink = (text: ComponentChildren, target: string) => ComponentChildren;

const ITEM = /^(?:-|\d+\.) /m;
const SPAN = /`([^`]+)`|\*\*([^*]+)\*\*|\[([^\]]+)\]\(([^)]+)\)/;

export function Markdown({ text, link }: { text: string; link: RenderLink }) {
  return <div class="prose">{text.split(/\n{2,}/).map((part) => block(part, link))}</div>;
}

function block(text: string, link: RenderLink): ComponentChildren {
  if (text.startsWith("|")) return table(text, link);
  const [before, ...rest] = text.split(ITEM);
  if (before !== "") return <p>{spans(text, link)}</p>;
  const items = rest.map((item, at) => <li key={at}>{spans(item, link)}</li>);
  return text.startsWith("-") ? <ul>{items}</ul> : <ol start={parseInt(text)}>{items}</ol>;
}

function table(text: string, link: RenderLink): ComponentChildren {
  const cells = (line: string) =>
    line
      .split("|")
      .slice(1, -1)
      .map((cell) => spans(cell.trim(), link));
  const [titles = [], , ...rows] = text.split("\n").map(cells);
  return (
    <table>
      <thead>
        <tr>
          {titles.map((title, at) => (
            <th key={at} scope="col">
              {title}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((row, at) => (
          <tr key={at}>
            {row.map((cell, at) => (
              <td key={at}>{cell}</td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function spans(text: string, link: RenderLink): ComponentChildren {
  const found = SPAN.exec(text);
  if (!found) return text;
  const [whole, code, bold, label = "", target = ""] = found;
  const span = code ? (
    <code>{code}</code>
  ) : bold ? (
    <strong>{spans(bold, link)}</strong>
  ) : (
    link(spans(label, link), target)
  );
  return [text.slice(0, found.index), span, spans(text.slice(found.index + whole.length), link)];
}
