//! Loads a cluster in bulk, for `lab/bench/measure-many-objects.py`: `copy_objects ADDRESS PREFIX FIRST END`.
//!
//! Object `n` is a copy of `PREFIXtemplate-<n % 256>`, with its attributes. Its key is a hash of `n`, so the keys come in random order.

use std::{error::Error, rc::Rc};

use bytes::Bytes;
use star::{Condition, ErrorCode, Options, StarClient, WriteOptions};
use tokio::task::{JoinSet, LocalSet};

const TEMPLATES: u64 = 256;
const WRITES_IN_FLIGHT: u64 = 1024;

type Template = (Bytes, WriteOptions);

async fn read_template(client: &StarClient, key: &str) -> Result<Template, Box<dyn Error>> {
    let value = client.get(key).await?.ok_or("a template is missing")?.value;
    let mut options = WriteOptions::default();
    let info = client.stat(key).await?.ok_or("a template is missing")?;
    options.attributes = info.attributes;
    // The gateway ignores its attribute on an object with another time.
    options.modified_ms = info.modified_ms;
    Ok((Bytes::copy_from_slice(&value), options))
}

async fn write(client: &StarClient, key: &str, (value, options): &Template) -> Result<(), Box<dyn Error>> {
    loop {
        match client.put(key, value.clone(), options.clone(), Condition::Always).await {
            Err(error) if error.has_code(ErrorCode::Overloaded) => eprintln!("{error}"),
            result => return Ok(result.map(drop)?),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, address, prefix, first, end] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: copy_objects ADDRESS PREFIX FIRST END".into());
    };
    let (first, end) = (first.parse::<u64>()?, end.parse()?);
    let mut options = Options::default();
    if let Ok(path) = std::env::var("STAR_KEY_FILE") {
        options = options.with_key_file(path);
    }
    let client = StarClient::connect(std::slice::from_ref(address), options).await?;
    let mut templates = Vec::new();
    for number in 0..TEMPLATES {
        templates.push(read_template(&client, &format!("{prefix}template-{number}")).await?);
    }
    let shared = Rc::new((client, prefix.clone(), templates));
    let local = LocalSet::new();
    let mut writers = JoinSet::new();
    for writer in 0..WRITES_IN_FLIGHT {
        let shared = Rc::clone(&shared);
        let write_all = async move {
            let (client, prefix, templates) = &*shared;
            for number in (first + writer..end).step_by(WRITES_IN_FLIGHT as usize) {
                let key = format!("{prefix}objects/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                write(client, &key, &templates[(number % TEMPLATES) as usize]).await?;
            }
            Ok::<_, Box<dyn Error>>(())
        };
        writers.spawn_local_on(write_all, &local);
    }
    while let Some(result) = local.run_until(writers.join_next()).await {
        result??;
    }
    Ok(())
}
