//! JSON schemas that cannot be derived.

use super::{Key, MemberState, Timestamp};

/// Implements `JsonSchema` with a literal schema. With `marker`, also declares an empty type for
/// fields whose Rust type is less specific than their schema.
#[macro_export]
macro_rules! schemas {
    ($(marker $name:ident = $schema:tt;)*) => {$(
        pub enum $name {}
        $crate::schemas! { $name = $schema; }
    )*};
    ($($name:ident = $schema:tt;)*) => {$(
        impl schemars::JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!($schema)
            }
        }
    )*};
}

schemas! {
    Key = { "type": "string", "minLength": 1, "maxLength": 1024 };
    Timestamp = { "type": "integer", "minimum": 0, "maximum": Self::MAX };
    MemberState = { "enum": [Self::Alive, Self::Suspect, Self::Down, Self::Stopped] };
}
