//! Authentication by NKeys, JWTs and auth callout.

mod login;
mod nkey;
