//! The admin commands, the systemd protocol, and the packages. All of this is Levee's own, so `LEVEE_SUBJECT` does not apply.

mod certs;
mod check;
mod command;
mod config;
mod configuration;
mod conventions;
mod guide;
mod help;
mod init;
mod json_fields;
mod machines;
mod manual;
mod missing_account;
mod mistakes;
mod package;
mod server;
mod setup;
mod status;
mod store_marker;
mod summary;
mod support;
mod systemd;
