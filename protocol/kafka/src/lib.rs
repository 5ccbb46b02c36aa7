//! The Kafka wire format.
#![cfg_attr(doc, doc = include_str!("../README.md"))]

pub mod batch;
pub mod configs;
pub mod encoding;
pub mod message;
#[cfg(test)]
mod mutation;
pub mod names;
pub mod permission;
mod reader;
pub mod report;
pub mod request;
pub mod response;
mod varint;
