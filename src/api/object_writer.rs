//! Writes JSON objects whose fields depend on the result that they describe.

use bytes::BytesMut;
use serde::Serialize;

use super::JsonResponse;
use super::write_json::{put, put_json, put_text};

/// Appends fields to the object that is open at the end of the buffer.
pub struct ObjectWriter<'a>(pub &'a mut BytesMut);

impl ObjectWriter<'_> {
    /// Appends a complete object.
    pub fn write(out: &mut BytesMut, fields: impl FnOnce(&mut ObjectWriter<'_>)) {
        put(out, "{");
        fields(&mut ObjectWriter(out));
        put(out, "}");
    }

    /// Builds a 200 response.
    pub fn response(fields: impl FnOnce(&mut ObjectWriter<'_>)) -> JsonResponse {
        let mut body = BytesMut::with_capacity(256);
        ObjectWriter::write(&mut body, fields);
        JsonResponse { status: 200, body: body.freeze() }
    }

    pub fn field(&mut self, name: &str, value: impl Serialize) {
        self.raw(name, "");
        put_json(self.0, &value);
    }

    /// Appends a field whose value is already JSON text.
    pub fn raw(&mut self, name: &str, json: &str) {
        put(self.0, if self.0.ends_with(b"{") { "" } else { "," });
        put_text(self.0, name);
        put(self.0, ":");
        put(self.0, json);
    }

    /// Appends an array with one object per item.
    pub fn objects<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        fields: impl Fn(&mut ObjectWriter<'_>, T),
    ) {
        self.raw(name, "[");
        for (index, item) in items.into_iter().enumerate() {
            put(self.0, if index > 0 { "," } else { "" });
            ObjectWriter::write(self.0, |object| fields(object, item));
        }
        put(self.0, "]");
    }
}
