/** The frame around every page. */

import { useErrorBoundary, useLayoutEffect, useRef } from "preact/hooks";

import { heartbeatError, session } from "../api/session";
import { closeDialog, DialogHost } from "../components/Dialog";
import { Icon } from "../components/Icon";
import { Page } from "../components/Page";
import { Empty, Loaded, Notice } from "../components/States";
import { Toasts } from "../components/Toasts";
import { asError } from "../lib/query";
import { href, useRoute } from "../lib/router";
import { useStore } from "../lib/store";
import { Login } from "./Login";
import { type Section, SECTIONS } from "./sections";
import { TopBar } from "./TopBar";

export function App() {
  const { path } = useRoute();
  const current = useStore(session);
  const error = useStore(heartbeatError);
  const section = SECTIONS.find(({ name }) => name === (path[0] ?? "overview"));
  const view = href(path);
  const main = useRef<HTMLElement>(null);

  // A new page starts at its top and takes the focus, as a loaded document would.
  const previous = useRef(view);
  useLayoutEffect(() => {
    if (previous.current === view) return;
    previous.current = view;
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [view]);

  // After a login in another tab, an open dialog would act on the same name in another account.
  const account = current?.account;
  useLayoutEffect(() => {
    if (account) closeDialog();
  }, [account]);

  return (
    <div class="shell">
      <button class="skip" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <div class="sidebar">
        <div>
          <div class="brand">
            <img src="icon.svg" alt="" width={22} height={22} />
            Levee
          </div>
          <nav aria-label="Sections">
            {SECTIONS.map(({ name, title }) => (
              <a key={name} href={href([name])} aria-current={name === section?.name ? "page" : undefined}>
                <Icon name={name} />
                {title}
              </a>
            ))}
          </nav>
        </div>
      </div>
      <TopBar />
      <main ref={main} tabIndex={-1}>
        <Loaded query={{ data: current, error: current ? undefined : error }}>
          {({ access, account, user }) =>
            section?.needsLogin && access === "anonymous" ? (
              <Login title={section.title} />
            ) : (
              // The key discards what was loaded for another page or user.
              <Content
                key={JSON.stringify([view, access, account, user])}
                section={section}
                path={path.slice(1)}
              />
            )
          }
        </Loaded>
      </main>
      <DialogHost />
      <Toasts />
    </div>
  );
}

function Content({ section, path }: { section: Section | undefined; path: string[] }) {
  const [error] = useErrorBoundary((thrown) => reportError(thrown)) as [unknown, unknown];
  if (error)
    return (
      <Notice tone="bad">{`This page failed: ${asError(error).message}. Reload it to try again.`}</Notice>
    );
  if (!section)
    return (
      <Page title="Not found">
        <Empty title="The console has no such page" />
      </Page>
    );
  return <section.page path={path} />;
}
