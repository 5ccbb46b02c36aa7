/** The sections of the console, in the order of the navigation. */

import type { ComponentType } from "preact";

import type { IconName } from "../components/Icon";
import { Accounts } from "../pages/Accounts";
import { Buckets } from "../pages/buckets/Buckets";
import { Clients } from "../pages/Clients";
import { Clusters } from "../pages/Clusters";
import { Consumers } from "../pages/consumers/Consumers";
import { Events } from "../pages/events/Events";
import { Kafka } from "../pages/kafka/Kafka";
import { Leaves } from "../pages/Leaves";
import { Messages } from "../pages/messages/Messages";
import { Overview } from "../pages/overview/Overview";
import { Sites } from "../pages/Sites";
import { Storage } from "../pages/Storage";
import { Streams } from "../pages/streams/Streams";
import { Watch } from "../pages/Watch";

export interface Section {
  /** The first segment of its paths, and its icon. */
  name: IconName;
  title: string;
  /** The key that leads here after `g`. */
  key: string;
  /** Gets the rest of the path. */
  page: ComponentType<{ path: string[] }>;
  needsLogin?: boolean;
}

export const SECTIONS: Section[] = [
  { name: "overview", title: "Overview", key: "o", page: Overview },
  { name: "streams", title: "Streams", key: "s", page: Streams },
  { name: "messages", title: "Messages", key: "m", page: Messages, needsLogin: true },
  { name: "watch", title: "Watch", key: "w", page: Watch, needsLogin: true },
  { name: "consumers", title: "Consumers", key: "c", page: Consumers },
  { name: "buckets", title: "Buckets", key: "b", page: Buckets, needsLogin: true },
  { name: "events", title: "Events", key: "e", page: Events, needsLogin: true },
  { name: "kafka", title: "Kafka", key: "k", page: Kafka },
  { name: "storage", title: "Storage", key: "t", page: Storage },
  { name: "sites", title: "Sites", key: "i", page: Sites, needsLogin: true },
  { name: "leaves", title: "Leaf links", key: "f", page: Leaves },
  { name: "clusters", title: "Super-cluster", key: "u", page: Clusters },
  { name: "clients", title: "Clients", key: "l", page: Clients },
  { name: "accounts", title: "Accounts", key: "a", page: Accounts },
];
