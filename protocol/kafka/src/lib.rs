//! The Kafka wire format.
#![cfg_attr(doc, doc = include_str!("../README.md"))]

pub mod batch;
#[doc(hidden)]
pub mod configs;
pub mod encoding;
pub mod message;
#[cfg(test)]
mod mutation;
pub mod names;
#[doc(hidden)]
pub mod permission;
mod reader;
pub mod report;
pub mod request;
pub mod response;
mod varint;
