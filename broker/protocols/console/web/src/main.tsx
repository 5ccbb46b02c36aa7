import { render } from "preact";

import { startHeartbeat } from "./api/session";
import { App } from "./app/App";
import { startShortcuts } from "./app/shortcuts";
import { startTheme } from "./lib/theme";

// This script blocks the first paint, so the page never flashes in the wrong theme.
startTheme();
startHeartbeat();
startShortcuts();
addEventListener("DOMContentLoaded", () => render(<App />, document.body));
