//! Counts the connections that a limit has refused, on any port.

use metrics::counter;

/// The counter, by `limit`.
pub const METRIC: &str = "levee_connections_refused_total";

/// The limit that has refused a connection.
#[derive(Clone, Copy, Debug)]
pub enum ConnectionLimit {
    /// The server's `max_connections`.
    Server,
    /// The `max_connections` or `max_leafnodes` of an account.
    Account,
    /// The file descriptors of the process.
    OpenFiles,
    /// The `connection_rate_limit` of a TLS port.
    TlsRate,
}

impl ConnectionLimit {
    /// Every limit.
    pub const ALL: [Self; 4] = [Self::Server, Self::Account, Self::OpenFiles, Self::TlsRate];

    /// Its value of the metric's label.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Account => "account",
            Self::OpenFiles => "open_files",
            Self::TlsRate => "tls_rate",
        }
    }

    /// Counts one refused connection.
    pub fn count_refusal(self) {
        counter!(METRIC, "limit" => self.label()).increment(1);
    }
}
