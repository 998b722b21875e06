//! Swaps a value by its version.

use kvs_client::{Client, Expected, Swap, Value};

#[tokio::main]
async fn main() -> kvs_client::Result<()> {
    let db = Client::from_env()?; // reads KVS_URL, KVS_CA and KVS_TOKEN
    let entry = db.read("strong/stage").await?;
    let expected = entry.map_or(Expected::Absent, |entry| entry.version.into());
    match db.cas("strong/stage", expected, "blue", None).await? {
        Swap::Won(_) => println!("swapped: true"),
        Swap::Lost(current) => {
            let value = current.and_then(|current| current.value);
            println!("current value: {}", value.as_ref().and_then(Value::text).unwrap_or("none"));
        }
    }
    Ok(())
}
