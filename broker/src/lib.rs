//! The entry point of a program that embeds a server, such as `tests/embedding/example.rs`.
//!
//! The items that the example uses keep their paths and signatures. Everything else in Levee's crates may change in any release.

pub mod config {
    //! A server's configuration, and the flags and files that it is read from.

    pub use levee_config::{Config, Disk, Flags};
}

pub mod node {
    //! Starts and stops a server.

    pub use levee_node::{Node, Protocols, Stopped};
}
