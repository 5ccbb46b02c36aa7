//! A program adds a protocol of its own, with one line in its list.

mod protocol;

use futures::StreamExt as _;
use levee_config::{Config, ConfigError, Flags, Source};
use levee_node::{Node, Protocols};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use self::protocol::Line;

const LISTEN: &str = "listen: 127.0.0.1:-1";
const ANN: &str = "{ user: ann, password: a, permissions { publish: 'up.>', subscribe: 'down.>' } }";

fn protocols() -> Protocols {
    Protocols::default().with(Line)
}

/// The only file.
struct File(String);

impl Source for File {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        if path == "c.conf" { Ok(self.0.clone().into_bytes()) } else { Err(format!("{path} does not exist")) }
    }

    fn variable(&self, _name: &str) -> Option<String> {
        None
    }
}

/// A configuration with this `line` block, and an account of two connections with `bob` and this user.
fn load(protocols: &Protocols, block: &str, user: &str) -> Result<Config, ConfigError> {
    let text = format!(
        "levee {{ line {{ {block} }} }}\n{LISTEN}\nhttp: 127.0.0.1:-1\n\
         accounts {{ A {{ limits {{ max_connections: 2 }}, users: [{{ user: bob, password: b }}, {user}] }} }}\n"
    );
    let flags = Flags::parse(["-c".to_owned(), "c.conf".to_owned()]).unwrap();
    protocols.load_config(Config::default(), &flags, &File(text))
}

async fn start() -> Node {
    Node::start_with_protocols(load(&protocols(), LISTEN, ANN).unwrap(), protocols(), None).await.unwrap()
}

struct Terminal(BufReader<TcpStream>);

impl Terminal {
    async fn connect(node: &Node, greeting: &str) -> Self {
        let [("line", address)] = &node.protocol_addresses()[..] else { panic!("the port is not listed") };
        let mut terminal = Self(BufReader::new(TcpStream::connect(address.to_string()).await.unwrap()));
        assert_eq!(terminal.next().await, greeting);
        terminal
    }

    async fn next(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    }

    async fn ask(&mut self, line: &str) -> String {
        self.0.write_all(format!("{line}\n").as_bytes()).await.unwrap();
        self.next().await
    }
}

async fn report(node: &Node, path: &str) -> Value {
    let mut stream = TcpStream::connect(node.addresses().http.unwrap().to_string()).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[test]
fn its_block_is_parsed_and_validated() {
    let error = |protocols: Protocols, block: &str| load(&protocols, block, ANN).unwrap_err().to_string();

    assert_eq!(
        error(protocols(), "greting: hi"),
        "c.conf:1:15: unknown field \"greting\"; did you mean \"greeting\"?"
    );
    assert_eq!(error(protocols(), "greeting: ''"), "levee.line.greeting is empty");
    let without_files = error(protocols(), "tls { cert_file: a.pem, key_file: a.key }");
    assert!(
        without_files.starts_with("levee.line.tls: ") && without_files.contains("a.pem"),
        "{without_files}"
    );
    assert_eq!(error(Protocols::default(), ""), "c.conf:1:8: unknown field \"line\"");
}

#[tokio::test]
async fn a_node_without_the_protocol_refuses_its_block() {
    let config = load(&protocols(), LISTEN, ANN).unwrap();

    let error =
        Node::start_with_protocols(config, Protocols::default(), None).await.err().unwrap().to_string();

    assert!(error.ends_with("levee.line is set, but this program does not have that protocol"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_clients_have_their_users_permissions_and_count_in_their_account() {
    let node = start().await;
    assert_eq!(Terminal::connect(&node, "hello").await.ask("ann wrong").await, "BYE");
    let mut ann = Terminal::connect(&node, "hello").await;
    assert_eq!(ann.ask("ann a").await, "OK");
    let options = async_nats::ConnectOptions::with_user_and_password("bob".into(), "b".into());
    let bob = options.connect(node.addresses().client.to_string()).await.unwrap();

    assert_eq!(ann.ask("SUB other").await, "DENIED");
    assert_eq!(ann.ask("SUB down.*").await, "OK");
    let mut heard = bob.subscribe("*.1").await.unwrap();
    bob.publish("other", "secret".into()).await.unwrap();
    bob.publish("down.2", "question".into()).await.unwrap();
    assert_eq!(ann.next().await, "MSG down.2 question");
    assert_eq!(ann.ask("PUB other.1 forbidden").await, "DENIED");
    assert_eq!(ann.ask("PUB up.1 answer").await, "OK");
    assert_eq!(heard.next().await.unwrap().payload, "answer");

    let connz = report(&node, "/connz?auth=1&user=ann&acc=A").await;
    let row = ["type", "name", "authorized_user", "account", "subscriptions"]
        .map(|name| &connz["connections"][0][name]);
    assert_eq!(json!(row), json!(["line", "terminal", "ann", "A", 1]));
    // The account has both of its connections.
    assert_eq!(Terminal::connect(&node, "hello").await.ask("bob b").await, "BYE");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_changes_its_settings_and_closes_a_removed_user() {
    let node = start().await;
    let (mut ann, mut bob) =
        (Terminal::connect(&node, "hello").await, Terminal::connect(&node, "hello").await);
    assert_eq!([ann.ask("ann a").await, bob.ask("bob b").await], ["OK", "OK"]);

    let moved = load(&protocols(), "listen: 127.0.0.1:1", ANN).unwrap();
    assert_eq!(
        node.reload(moved).err().unwrap().to_string(),
        "config reload not supported for levee.line.listen: old=127.0.0.1:0, new=127.0.0.1:1"
    );
    let changed = load(&protocols(), &format!("greeting: welcome, {LISTEN}"), "{ user: eve, password: e }");
    node.reload(changed.unwrap()).unwrap().apply();

    assert_eq!(ann.next().await, "BYE");
    assert_eq!(bob.ask("PUB a b").await, "OK");
    Terminal::connect(&node, "welcome").await;
    let port = node.protocol_addresses()[0].1.port;
    assert_eq!(report(&node, "/varz").await["line"], json!({ "port": port, "greeting": "welcome" }));
    node.stop().await;
}
