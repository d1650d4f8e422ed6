//! Standard input, variables and files as shells and editors write them.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use queen_rpc::TokenSource;
use serde_json::json;

use super::cli::{Shell, Tail, on_database, read_line};
use crate::postgres::directories::assert_refuses;
use crate::server::jwks::{new_key, with_key_set};
use crate::support::broker::free_port;
use crate::support::data_dir::DataDir;
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer};
use crate::support::{BrokerBuilder, Database};

const BOM: &str = "\u{feff}";

fn with_open_input(shell: &Shell, arguments: &str) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_queen"));
    command.args(arguments.split(' ')).envs(shell.0.clone());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn write(command: &mut Child, bytes: &[u8]) {
    command.stdin.as_mut().unwrap().write_all(bytes).unwrap();
}

#[test]
fn whole_lines_are_sent_while_the_input_pauses_within_a_line() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let mut push = with_open_input(&shell, "push p -e");
    // The pause is within a character.
    write(&mut push, b"1\n2\n\"\xc3");
    shell.run(&[("pop p -e -n 2 -w 20s", 0, "1\n2\n")]);
    write(&mut push, b"\xa9\"\n3");
    shell.run(&[("pop p -e -w 20s", 0, "\"\u{e9}\"\n")]);
    assert!(push.wait().unwrap().success());
    shell.run(&[("pop p -e", 0, "3\n")]);

    let mut subscriber = Tail::start(&broker);
    let mut publish = with_open_input(&shell, "publish q");
    write(&mut publish, b"1\n2");
    assert_eq!(read_line(&mut subscriber.0.stdout), "1");
    assert!(publish.wait().unwrap().success());
}

#[test]
fn payloads_may_follow_a_byte_order_mark() {
    let broker = BrokerBuilder::any().start();
    let output = Shell::at(&broker).run(&[
        (&format!("push q -e < {BOM}1\r\n2\r\n{BOM}3\r\n\r\n"), 0, "Pushed 3 messages"),
        (&format!("push q -e < {BOM}"), 0, "Pushed 0 messages"),
        (&format!("push q -e {BOM}\"{BOM}\""), 0, "Pushed 1 message"),
        ("pop q -e -n 9", 0, ""),
    ]);
    assert_eq!(output, format!("1\n2\n3\n\"{BOM}\"\n"));
}

#[test]
fn unusable_input_is_explained_with_its_line() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let nested = format!("1\n\n{}{}", "[".repeat(121), "]".repeat(121));
    for (input, problem, advice) in [
        (&b"\n{\n  \"a\": 1\n}\n"[..], "line 2 is", "one value for each line"),
        (b"[{\"a\": 1},\n {\"a\": 2}]", "line 1 is", "one value for each line"),
        (b"{\"a\": 1} {\"a\": 2}", "line 1 is", "one value for each line"),
        (b"1\n\"caf\xe9\"\n", "line 2 is", "UTF-8"),
        (b"\xff\xfe1\0\r\0\n\0", "line 1 is", "UTF-8"),
        (b"1\0\r\0\n\0", "line 1 is", "UTF-8"),
        (b"1\n2\n  [\"\xc3\xa9\", x]\n", "line 3 is", "(expected value at column 9)"),
        (nested.as_bytes(), "line 3 is", "nested deeper than 120"),
        (b"hello", "line 1 is", "quote text"),
        (b"404 Not Found", "line 1 is", "quote text"),
    ] {
        let mut push = with_open_input(&shell, "push q -e");
        write(&mut push, input);
        let output = push.wait_with_output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(problem) && error.contains(advice), "{error}");
        assert_eq!(error.matches(" at line ").count(), 0, "{error}");
        assert_eq!(output.status.code(), Some(2));
    }
}

#[tokio::test]
async fn token_may_have_a_byte_order_mark_and_a_line_break() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    let token = bearer("admin", "ada").replace("Bearer ", "");
    let directory = DataDir::empty();
    let file = directory.root().join("token");
    fs::write(&file, format!("{BOM}{token}\r\n")).unwrap();
    for variable in [
        ("QUEEN_TOKEN", format!("{token}\n")),
        ("QUEEN_TOKEN", format!("{BOM}{token}\r")),
        ("QUEEN_TOKEN_FILE", file.display().to_string()),
    ] {
        Shell(vec![("QUEEN_URL", broker.url()), variable]).run(&[("push q -e 1", 0, "Pushed")]);
    }
    let token_source = Some(TokenSource::from_file(&file).unwrap());
    let options = queen_rpc::Options { token_source, ..Default::default() };
    queen_rpc::Client::new(&[broker.url()], options).unwrap().members("q").await.unwrap();
}

#[test]
fn key_set_may_have_a_byte_order_mark() {
    let (key, token) = new_key("a");
    let directory = DataDir::empty();
    let file = directory.root().join("keys.json");
    fs::write(&file, format!("{BOM}{}\r\n", json!({"keys": [key]}))).unwrap();
    let broker = with_key_set(file.display()).start();
    let shell = Shell(vec![("QUEEN_URL", broker.url()), ("QUEEN_TOKEN", token)]);
    shell.run(&[("push q -e 1", 0, "Pushed")]);
}

#[test]
fn settings_may_have_a_byte_order_mark_and_a_line_break() {
    let database = Database::create();
    let key =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem();
    let broker = on_database(&database)
        .set("DATABASE_URL", format!("{BOM}{}\r\n", database.url()))
        .set("JWT_ENABLED", format!("{BOM}on\r\n"))
        .set("JWT_ALGORITHM", "ES256")
        .set("JWT_PUBLIC_KEY", format!("{BOM}{key}"))
        .start();
    Shell::at(&broker).run(&[("push q 1", 4, "401")]);
}

#[tokio::test]
async fn pem_files_may_have_byte_order_marks() {
    let marked = |path: &Path| format!("{BOM}{}", fs::read_to_string(path).unwrap());
    let certificate = Certificate::marked_as_ca("127.0.0.1", 2000, 2100);
    let other = Certificate::marked_as_ca("other", 2000, 2100);
    let bundle = marked(&other.files.chain) + &marked(&certificate.files.chain);
    let directory = DataDir::empty();
    let save = |name: &str, text: &str| {
        let path = directory.root().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let broker = BrokerBuilder::any()
        .with_tls(&certificate)
        .set("QUEEN_TLS_CERT", save("chain", &marked(&certificate.files.chain)))
        .set("QUEEN_TLS_KEY", save("key", &marked(&certificate.files.key)))
        .start();
    let url = format!("https://{}", broker.address());
    let roots = save("roots", &bundle);
    let directories = format!("/missing:{}", directory.root().display());
    for (file, directories) in [(roots, String::new()), (String::new(), directories)] {
        let trust = [("SSL_CERT_FILE", file), ("SSL_CERT_DIR", directories)];
        let shell = Shell([&[("QUEEN_URL", url.clone())], &trust[..]].concat());
        shell.run(&[("push q -e 1", 0, "Pushed")]);
    }
    let options = queen_rpc::Options { ca_pem: Some(bundle.into()), ..Default::default() };
    queen_rpc::Client::new(&[url], options).unwrap().members("q").await.unwrap();
}

#[test]
fn files_in_utf_16_are_named() {
    let certificate = Certificate::marked_as_ca("127.0.0.1", 2000, 2100);
    let broker = BrokerBuilder::any().with_tls(&certificate).start();
    let directory = DataDir::empty();
    let files = &certificate.files;
    let [chain, key] = [&files.chain, &files.key].map(|path| fs::read_to_string(path).unwrap());
    for mark in [BOM, ""] {
        let save = |name: &str, text: &str| {
            let path = directory.root().join(name);
            let text = format!("{mark}{text}");
            fs::write(&path, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)))
                .unwrap();
            path.display().to_string()
        };
        let (chain, key) = (save("chain", &chain), save("key", &key));
        let (token, keys) = (save("token", "a.b.c\r\n"), save("keys", r#"{"keys":[]}"#));
        for (name, path) in [("QUEEN_TOKEN_FILE", &token), ("SSL_CERT_FILE", &chain)] {
            let url = format!("https://{}", broker.address());
            let shell = Shell(vec![("QUEEN_URL", url), (name, path.clone())]);
            let output = shell.spawn("push q -e 1").wait_with_output().unwrap();
            let error = String::from_utf8(output.stderr).unwrap();
            assert!(error.contains(path) && error.contains("UTF-8"), "{name}: {error}");
        }
        let with_tls = || BrokerBuilder::any().with_tls(&certificate);
        assert_refuses(&with_tls().set("QUEEN_TLS_CERT", &chain), 78, &[&chain, "UTF-8"]);
        assert_refuses(&with_tls().set("QUEEN_TLS_KEY", &key), 78, &[&key, "UTF-8"]);
        let failure = with_key_set(&keys).start_expecting_failure(free_port());
        assert!(failure.output.contains(&format!("{keys}: not UTF-8")), "{failure:?}");
    }
}

#[test]
fn secret_with_white_space_is_used_as_given_with_a_warning() {
    let secret = format!("{SECRET}\n");
    let warning = "JWT_SECRET ends in a line break";
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", &secret).start();
    broker.wait_for_log(warning);
    let output = Shell(vec![("JWT_SECRET", secret)]).run(&[("token admin", 0, warning)]);
    let token = output.lines().next().unwrap().to_owned();
    let trimmed = bearer("admin", "ada").replace("Bearer ", "");
    for (token, code) in [(token, 0), (trimmed, 4)] {
        let shell = Shell(vec![("QUEEN_URL", broker.url()), ("QUEEN_TOKEN", token)]);
        shell.run(&[("push q -e 1", code, "")]);
    }
}

#[test]
fn password_with_white_space_causes_a_warning() {
    let directory = DataDir::empty();
    // No server listens in this socket directory.
    let broker = BrokerBuilder::any()
        .set("QUEEN_DURABLE", "on")
        .set("PG_HOST", directory.root().display())
        .set("PG_PASSWORD", "hunter2 ")
        .spawn();
    broker.wait_for_log("PG_PASSWORD ends in white space");
    assert!(!broker.output().contains("hunter2"));
}
