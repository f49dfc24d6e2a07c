//! Generated types must not leave this crate. For messages that need no translation, a macro
//! declares a plain struct with the same fields.

/// Declares the plain copy of a message. The fields after `;` are optional messages.
macro_rules! plain_message {
    ($name:ident { $($field:ident: $type:ty),* $(; $($part:ident: $plain:ty),*)? }) => {
        /// A copy of the message of this name, whose `.proto` file explains the fields.
        #[derive(Clone, Debug, Default, serde::Serialize, utoipa::ToSchema)]
        #[schema(description = "As `spline --json` prints it.")]
        #[allow(missing_docs)]
        pub struct $name {
            $(pub $field: $type,)*
            $($(pub $part: Option<$plain>,)*)?
        }

        impl From<pb::$name> for $name {
            fn from(message: pb::$name) -> Self {
                Self { $($field: message.$field,)* $($($part: message.$part.map(Into::into),)*)? }
            }
        }
    };
}
pub(crate) use plain_message;

pub(crate) fn plain_list<T: From<M>, M>(messages: Vec<M>) -> Vec<T> {
    messages.into_iter().map(T::from).collect()
}
