//! `levee migrate`: copies the streams of an account from a running nats-server or Kafka, follows it, and cuts over.
//!
//! Each stream is copied into a standby that this command feeds through the import endpoint, and the cut-over promotes the
//! standbys. The command keeps no state of its own: a standby's last sequence and lineage say where a new run continues.
//!
//! | file | job |
//! |---|---|
//! | [`plan`] | decides what happens to each stream, and finds conflicts before anything is changed |
//! | [`migration`] | runs the copies in rounds, and decides when to cut over |
//! | [`source`] | what the rounds need from either kind of source |
//! | [`kafka`] | Kafka as the source |
//! | [`copy`] | brings one standby up to date from nats-server |
//! | [`observation`] | reads a stream's state on the source, and notices when clients change it |
//! | [`reader`], [`pull`] | read messages from either side |
//! | [`side`] | sends requests to the source or the target, and decides which failures to retry |
//! | [`standby`] | sends updates to the target |
//! | [`removals`], [`consumers`], [`sources`] | find out what a stream has removed, and where its consumers and sources are |
//! | [`snapshot`], [`position`] | read or infer which messages a consumer has finished |
//! | [`verify`] | compares both sides |

mod consumers;
mod copy;
#[cfg(feature = "connect")]
mod kafka;
mod migration;
mod observation;
mod operator;
mod plan;
mod position;
mod pull;
pub(crate) mod reader;
mod removals;
mod report;
pub(crate) mod side;
mod snapshot;
mod source;
mod sources;
mod standby;
mod verify;

use std::process::ExitCode;
use std::time::Duration;

use levee_protocol::ids::StreamName;

use self::migration::Migration;
use self::operator::Operator;
use self::report::{Report, State};
use self::side::Side;
use self::source::Source;
use crate::connection::{AccountConnection, Connection, duration};
use crate::exit::Exit;
use crate::progress::confirm;

const SOURCE: &str = "Source";
const KAFKA_SCHEME: &str = "kafka://";

/// Copy a running nats-server's account or Kafka's topics, follow them, and cut over.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --once or --cutover, the command follows the source until you type `cutover` or send it SIGUSR1.\n\
                        It can be stopped at any time, and a new run continues where it stopped."
)]
pub(crate) struct Migrate {
    /// Migrate only this stream; may be repeated. Buckets are KV_<name> and OBJ_<name>.
    #[arg(long = "stream", value_name = "NAME", value_parser = stream_name)]
    streams: Vec<String>,
    /// Migrate only this Kafka topic; may be repeated.
    #[arg(long = "topic", value_name = "NAME", conflicts_with_all = ["streams", "all"])]
    topics: Vec<String>,
    /// Migrate all streams but those of nats-server's MQTT, including those that are created meanwhile. This is the default.
    #[arg(long, conflicts_with = "streams")]
    all: bool,
    /// Copy and verify what the source has now, then exit without a cut-over.
    #[arg(long, conflicts_with = "cutover")]
    once: bool,
    /// Cut over as soon as the copy is verified and the source is idle.
    #[arg(long)]
    cutover: bool,
    /// How long the source must have been without publishes, deliveries and acks before a cut-over.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    idle: Duration,
    /// How long a cut-over waits for the source to become idle, and --once or --cutover for a server that is unavailable.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    wait: Duration,
    /// Replicas of each new stream, instead of as many as on the source.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..=5))]
    replicas: Option<i32>,
    /// Ignore the placement tags of the source's streams.
    #[arg(long)]
    no_placement: bool,
    /// Show what would be copied, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before --cutover or about repeated messages, and do not read from the terminal.
    #[arg(short, long)]
    yes: bool,
    /// Print each report as one line of JSON.
    #[arg(long)]
    json: bool,
    /// Do not show progress.
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    source: SourceFlags,
    #[command(flatten)]
    target: AccountConnection,
}

/// The connection flags of the source. The `NATS_*` variables and the selected context apply only to the target.
#[derive(Debug, clap::Args)]
struct SourceFlags {
    /// Servers to copy from, separated by commas. A URL may have a user and a password in it, or a token. For Kafka, write
    /// kafka://HOST:PORT.
    #[arg(long, value_name = "URL", required_unless_present = "from_context", help_heading = SOURCE)]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from: Option<String>,
    /// Context of the `nats` CLI with the settings of the source.
    #[arg(long, value_name = "NAME", help_heading = SOURCE)]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from_context: Option<String>,
    /// User to connect as.
    #[arg(long, value_name = "USER", env = "LEVEE_FROM_USER", hide_env_values = true, help_heading = SOURCE)]
    from_user: Option<String>,
    /// Password of the user.
    #[arg(long, value_name = "PASSWORD", env = "LEVEE_FROM_PASSWORD", hide_env_values = true, help_heading = SOURCE)]
    from_password: Option<String>,
    /// Token to connect with.
    #[arg(long, value_name = "TOKEN", env = "LEVEE_FROM_TOKEN", hide_env_values = true, help_heading = SOURCE)]
    from_token: Option<String>,
    /// Credentials file with a user JWT and its seed.
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    from_creds: Option<String>,
    /// File with the seed of a user NKey.
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    from_nkey: Option<String>,
    /// Authorities that sign the certificates of the source.
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    from_tlsca: Option<String>,
    /// Certificate to show to the source.
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    from_tlscert: Option<String>,
    /// Private key of the certificate.
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    from_tlskey: Option<String>,
    /// Start with the TLS handshake, before the server's INFO.
    #[arg(long, help_heading = SOURCE)]
    from_tlsfirst: bool,
    /// JetStream domain of the source.
    #[arg(long, value_name = "DOMAIN", help_heading = SOURCE)]
    from_js_domain: Option<String>,
    /// Prefix of reply subjects, instead of _INBOX.
    #[arg(long, value_name = "PREFIX", help_heading = SOURCE)]
    from_inbox_prefix: Option<String>,
    /// A property of the Kafka client, by librdkafka's name, such as sasl.mechanism=SCRAM-SHA-512; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", help_heading = SOURCE)]
    from_property: Vec<String>,
}

impl SourceFlags {
    fn connection(&self, timeout: Option<Duration>) -> Connection {
        Connection {
            server: self.from.clone(),
            user: self.from_user.clone(),
            password: self.from_password.clone(),
            token: self.from_token.clone(),
            creds: self.from_creds.clone(),
            nkey: self.from_nkey.clone(),
            tlsca: self.from_tlsca.clone(),
            tlscert: self.from_tlscert.clone(),
            tlskey: self.from_tlskey.clone(),
            tlsfirst: self.from_tlsfirst,
            timeout,
            js_domain: self.from_js_domain.clone(),
            js_api_prefix: None,
            inbox_prefix: self.from_inbox_prefix.clone(),
            context: self.from_context.clone(),
            no_context: true,
            account: None,
        }
    }
}

/// The remedy of a failure to connect names the usual flags, which here are those of the target.
fn with_source_flags(error: &anyhow::Error) -> anyhow::Error {
    let text = crate::describe(error).replace(" --", " --from-").replace("--from-server", "--from");
    Exit::of(error).error(anyhow::Error::msg(text))
}

/// What all parts of a migration from nats-server share.
struct Sides {
    source: Side,
    target: Side,
    /// The target's JetStream domain.
    domain: String,
    options: Migrate,
}

impl Migrate {
    /// Runs until the cut-over, the end of `--once`, or a signal.
    pub(crate) fn run(self) -> ExitCode {
        crate::run("migrate", self.migrate())
    }

    async fn migrate(self) -> anyhow::Result<()> {
        let json = self.json;
        let mut report = Report::default();
        let result = self.migrate_into(&mut report).await;
        if let Err(error) = &result {
            report.error = Some(format!("{error:#}"));
        }
        report.print(json);
        result
    }

    async fn migrate_into(self, report: &mut Report) -> anyhow::Result<()> {
        if self
            .source
            .from
            .as_ref()
            .is_some_and(|from| from.trim().to_ascii_lowercase().starts_with(KAFKA_SCHEME))
        {
            #[cfg(feature = "connect")]
            return kafka::migrate(self, report).await;
            #[cfg(not(feature = "connect"))]
            anyhow::bail!("this build has no Kafka client; build it with the feature `connect`");
        }
        Exit::Invalid.ensure(
            self.topics.is_empty() && self.source.from_property.is_empty(),
            format!("--topic and --from-property need a source like {KAFKA_SCHEME}HOST:PORT"),
        )?;
        let source = Side::connect("source", self.source.connection(self.target.timeout)).await;
        let source = source.map_err(|error| with_source_flags(&error))?;
        let target = Side::connect("target", Connection::clone(&self.target)).await?;
        let status = plan::target_status(&target).await?;
        let sides = Sides { source, target, domain: status.site, options: self };
        let names = plan::check(&sides, status.servers, report).await?;
        sides.options.execute(&sides, &names, report).await
    }

    /// Carries out a plan that has no conflicts.
    async fn execute(
        &self,
        source: &impl Source,
        names: &[String],
        report: &mut Report,
    ) -> anyhow::Result<()> {
        if self.dry_run {
            report.state = State::Planned;
            return Ok(());
        }
        if !self.quiet {
            report.warnings.iter().for_each(|warning| eprintln!("Warning: {warning}"));
        }
        if self.cutover {
            let question = format!(
                "Copy {} streams and cut over when the source is idle? Later writes to the source are not copied.",
                names.len()
            );
            confirm(&question, self.yes)?;
        }
        let operator = Operator::listen(!(self.yes || self.once || self.cutover))?;
        Migration::new(source, self, names).run(operator, report).await
    }

    fn selects(&self, stream: &str) -> bool {
        if self.streams.is_empty() {
            return plan::mqtt_contents(stream).is_none();
        }
        self.streams.iter().any(|name| levee_protocol::topic::is_or_partition_of(stream, name))
    }
}

fn stream_name(text: &str) -> Result<String, String> {
    StreamName::parse(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}
