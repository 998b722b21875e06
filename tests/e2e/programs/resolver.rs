use kvs_client::{Client, ReportOptions, Result};

pub(crate) async fn resolve_products(db: &Client) -> Result<u64> {
    let merge = |base, lost, current| db.merge(base, current, lost);
    db.resolve("products", ReportOptions { follow: true }, merge).await
}
