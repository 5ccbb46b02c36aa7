//! A configuration for the bundle: as parsed, with includes and variables resolved. The files are not copied, because
//! comments often hold old secrets.

use std::path::PathBuf;

use anyhow::anyhow;
use levee_config::grammar::{self, Block, Position};
use levee_config::{Config, ConfigError, Disk, Flags, Source};
use serde_json::{Value, json};

use super::mask::{MASKED, Mask};

pub(super) struct Configuration {
    /// An error if the file does not parse.
    pub(super) document: anyhow::Result<Value>,
    pub(super) log_file: Option<PathBuf>,
}

/// This shell may lack the server's environment variables.
struct OptionalVariables;

impl Source for OptionalVariables {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        Disk.read(path)
    }

    fn variable(&self, name: &str) -> Option<String> {
        Some(Disk.variable(name).unwrap_or_else(|| "unset".to_owned()))
    }
}

/// Reads the configuration, and adds its secrets to `mask`. Fails if the file can't be opened.
pub(super) fn read(path: &str, mask: &mut Mask) -> anyhow::Result<Configuration> {
    Disk.read(path).map_err(|message| anyhow!(message))?;
    let block = match grammar::parse_file(path, &OptionalVariables) {
        Ok(block) => block,
        // The message may quote a secret.
        Err(problem) => {
            let error = anyhow!("{} does not parse; `levee check` says why", problem.at);
            return Ok(Configuration { document: Err(error), log_file: None });
        }
    };
    let flags = Flags::parse([format!("--config={path}")])?;
    let rejected: Vec<Position> =
        match crate::protocols::all().load_config(Config::levee_defaults(), &flags, &OptionalVariables) {
            Err(ConfigError::File(problems)) => problems.into_iter().map(|problem| problem.at).collect(),
            _ => Vec::new(),
        };
    let values = Converter { rejected: &rejected, mask }.block(&block);
    mask.learn_from(&values);
    let log_file = ["log_file", "logfile"].iter().find_map(|key| values[key].as_str()).map(PathBuf::from);
    let rejected: Vec<String> = rejected.iter().map(ToString::to_string).collect();
    Ok(Configuration {
        document: Ok(json!({"file": path, "rejected": rejected, "values": values})),
        log_file,
    })
}

struct Converter<'a> {
    /// The keys that the server would reject.
    rejected: &'a [Position],
    mask: &'a mut Mask,
}

impl Converter<'_> {
    fn block(&mut self, block: &Block) -> Value {
        let members = block.entries().map(|entry| {
            let value = self.value(&entry.value);
            // The name of a variable or of a misspelled key does not say whether it holds a secret. A variable's value is
            // also shown where it is used.
            if entry.is_variable() || (self.rejected.contains(&entry.at) && !value.is_object()) {
                self.mask.learn_from(&json!({&entry.key: value}));
                return (entry.key.clone(), json!(MASKED));
            }
            (entry.key.clone(), value)
        });
        Value::Object(members.collect())
    }

    fn value(&mut self, value: &grammar::Value) -> Value {
        match value {
            grammar::Value::Bool(value) => json!(value),
            grammar::Value::Integer(value) => json!(value),
            grammar::Value::Float(value) => json!(value),
            grammar::Value::Text(text) | grammar::Value::Date(text) => json!(text),
            grammar::Value::List(list) => list.iter().map(|element| self.value(&element.value)).collect(),
            grammar::Value::Block(block) => self.block(block),
        }
    }
}
