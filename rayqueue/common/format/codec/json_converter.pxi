# The conversion between JSON objects and the messages of a typed topic. The objects are texts or Kafka's records.
#
# Uses memory.pxi: Declined, Input, Span, bytes_or_none, fail_corrupt, null_span
# Uses arrow_writer.pxi: MessageBuilder
# Uses arrow_reader.pxi: Message, parse_message
# Uses fields.pxi: FieldTable
# Uses json_parser.pxi: JsonParser
# Uses json_writer.pxi: JsonWriter
# Uses kafka_records.pxi: KafkaBatchReader, KafkaBatchWriter


cdef class CompiledJsonConverter:
    """Implements `types.JsonConverter`."""

    cdef FieldTable table

    def __cinit__(self, layout):
        self.table = FieldTable(layout)

    def from_texts(self, texts, max_null_bytes):
        cdef MessageBuilder builder = MessageBuilder(self.table.node_count)
        cdef JsonParser parser = JsonParser(self.table, builder, max_null_bytes)
        cdef Input source
        cdef int64_t row = 0
        try:
            for text in texts:
                source = Input(text)
                parser.parse_record(row, null_span(), source.span)
                row += 1
        except Declined:
            return None
        return builder.finish(row)[0]

    def to_texts(self, data):
        cdef Input source = Input(data)
        cdef JsonWriter writer = JsonWriter(self.table)
        cdef Message message
        cdef Span text
        cdef int64_t row
        cdef list texts = []
        if not parse_message(&message, source.span):
            fail_corrupt("The metadata does not describe an uncompressed batch of this size.")
        try:
            writer.open(&message)
            for row in range(message.rows):
                writer.write_row(&text, row)
                texts.append(bytes_or_none(text))
        except Declined:
            return None
        return texts

    def from_kafka(self, data, count, base_timestamp, now_ms, uses_append_time, needs_keys, max_null_bytes):
        cdef KafkaBatchReader reader = KafkaBatchReader(count, base_timestamp, now_ms, uses_append_time)
        try:
            return reader.read_typed(data, self.table, max_null_bytes, needs_keys)
        except Declined:
            return None

    def to_kafka(self, data, entries, offset, max_bytes):
        cdef KafkaBatchWriter writer = KafkaBatchWriter(self.table, max_bytes)
        try:
            writer.write(data, entries, offset)
        except Declined:
            if writer.count == 0:
                return None
        return writer.finish()


def json_converter(layout):
    cdef CompiledJsonConverter converter = CompiledJsonConverter(layout)
    return None if converter.table.has_repeated_names else converter
