//! The protocols that `levee init` can add to NATS: their blocks in a server's file, and a command that tries each.

use std::fmt::Write as _;
use std::path::Path;

use crate::certs::names::Server;
use crate::config::address::{bracketed, to_bind};
use crate::config::{contexts, steps};

const KAFKA_PORT: u16 = 9092;
const MQTT_PORT: u16 = 8883;
const HTTP_PORT: u16 = 8443;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, clap::ValueEnum)]
pub(super) enum Listener {
    /// Kafka, on port 9092.
    Kafka,
    /// MQTT, on port 8883.
    Mqtt,
    /// The event gateway, on port 8443.
    Http,
}

/// The text that the listeners add to a server's file.
#[derive(Default)]
pub(super) struct Blocks {
    pub(super) top_level: String,
    /// For the block `levee`.
    pub(super) levee: String,
}

/// `files` are the keys of a `tls` block.
pub(super) fn blocks(listeners: &[Listener], server: &Server, files: &str) -> Blocks {
    let (host, bound) = (bracketed(&server.hosts[0]), bracketed(to_bind(&server.hosts[0])));
    let mut blocks = Blocks::default();
    for listener in listeners {
        let _ = match listener {
            Listener::Kafka => write!(
                blocks.levee,
                r#"
  kafka {{
    listen: "{bound}:{KAFKA_PORT}"
    advertise: "{host}:{KAFKA_PORT}"
    tls {{ {files} }}
  }}
"#
            ),
            Listener::Mqtt => write!(
                blocks.top_level,
                r#"
mqtt {{
  listen: "{bound}:{MQTT_PORT}"
  tls {{ {files} }}
}}
"#
            ),
            Listener::Http => write!(
                blocks.levee,
                r#"
  event_gateway {{
    listen: "{bound}:{HTTP_PORT}"
    tls {{ {files} }}
  }}
"#
            ),
        };
    }
    blocks
}

/// Shell lines that connect to each listener as the application. They read its password, so that it is not printed.
pub(super) fn examples(listeners: &[Listener], dir: &Path, servers: &[Server]) -> String {
    if listeners.is_empty() {
        return String::new();
    }
    let [app, authority] = ["app.json", contexts::AUTHORITY].map(|file| steps::path(&dir.join(file)));
    let first = &servers[0].hosts[0];
    let example = |listener: &Listener| match listener {
        Listener::Kafka => {
            let brokers: Vec<String> = servers
                .iter()
                .map(|server| format!("{}:{KAFKA_PORT}", bracketed(&server.hosts[0])))
                .collect();
            // Unlike SCRAM, PLAIN also works with the hashed passwords of `levee config`.
            format!(
                "  kcat -L -b {} -X security.protocol=SASL_SSL -X ssl.ca.location={authority} -X sasl.mechanism=PLAIN \
                 -X sasl.username=app -X sasl.password=\"$PASSWORD\"\n",
                steps::word(&brokers.join(","))
            )
        }
        Listener::Mqtt => format!(
            "  mosquitto_pub -h {} -p {MQTT_PORT} --cafile {authority} -u app -P \"$PASSWORD\" -q 1 -t test -m hello\n",
            steps::word(first)
        ),
        Listener::Http => format!(
            "  curl --cacert {authority} -u \"app:$PASSWORD\" {}\n",
            steps::word(&format!("https://{}:{HTTP_PORT}/v1/buses", bracketed(first)))
        ),
    };
    let examples: String = listeners.iter().map(example).collect();
    format!("\nThe other protocols take the same logins:\n  PASSWORD=$(jq -r .password {app})\n{examples}")
}
