//! What `/metrics` shows of one moment.

use super::*;

#[test]
fn unreplicated_writes_are_shown_only_while_they_are_known() {
    let metrics = Metrics::new();
    let text = metrics.text_with(&NodeFigures { unreplicated: Some(7), ..NodeFigures::default() });
    assert!(text.contains("\nkvs_unreplicated_writes 7.0\n"), "{text}");
    assert!(text.starts_with("# HELP kvs_http_connections "), "{text}");
    assert_eq!(text.matches("# EOF\n").count(), 1);
    assert!(text.ends_with("# EOF\n"));
    let text = metrics.text_with(&NodeFigures::default());
    assert!(!text.contains("kvs_unreplicated_writes"), "{text}");
}
