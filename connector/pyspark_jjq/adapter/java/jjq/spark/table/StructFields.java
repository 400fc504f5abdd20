package jjq.spark.table;

import java.util.HashSet;
import java.util.Locale;
import java.util.Set;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/** Prunes the fields of struct columns. */
public final class StructFields {
  private StructFields() {}

  /** Keeps the used fields of a struct, at any depth. Arrays and maps stay whole. */
  public static StructField narrowed(StructField whole, StructField used) {
    if (!(whole.dataType() instanceof StructType && used.dataType() instanceof StructType)) {
      return whole;
    }
    StructType kept = new StructType();
    Set<String> names = new HashSet<String>();
    for (StructField field : ((StructType) whole.dataType()).fields()) {
      if (!names.add(field.name().toLowerCase(Locale.ROOT))) {
        // Python matches names in any case, so it would take two fields for the one that is kept.
        return whole;
      }
      for (StructField usedField : ((StructType) used.dataType()).fields()) {
        if (usedField.name().equals(field.name())) {
          kept = kept.add(narrowed(field, usedField));
        }
      }
    }
    boolean foundAll =
        kept.length() > 0 && kept.length() == ((StructType) used.dataType()).length();
    return foundAll
        ? new StructField(whole.name(), kept, whole.nullable(), whole.metadata())
        : whole;
  }
}
