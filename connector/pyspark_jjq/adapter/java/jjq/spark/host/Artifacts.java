package jjq.spark.host;

import java.io.File;
import java.io.IOException;
import java.nio.file.CopyOption;
import java.nio.file.Files;
import java.nio.file.LinkOption;
import java.nio.file.StandardCopyOption;
import java.util.LinkedHashMap;
import java.util.Map;
import org.apache.commons.codec.digest.DigestUtils;
import org.apache.spark.SparkFiles;

/**
 * The files that a session has added for Python. Spark copies them to a new folder for each
 * streaming query, and removes that folder later. Hosts therefore compare artifacts by content, and
 * run in a copy of their own.
 */
final class Artifacts {
  private static final int KEPT_DIGESTS = 256;
  private static final Map<String, String> DIGESTS =
      new LinkedHashMap<String, String>(16, 0.75f, true); // by listing

  private Artifacts() {}

  /** The folder of the files that all sessions share. */
  static File root() {
    return new File(SparkFiles.getRootDirectory()).getAbsoluteFile();
  }

  /** A session's own files and unpacked archives, without its jars and unfinished downloads. */
  static File[] of(String session) {
    return list(new File(root(), session), ".*\\.jar|fetchFileTemp.*|__pycache__");
  }

  @SuppressWarnings("cast")
  private static File[] list(File folder, String skipped) {
    java.util.TreeSet<File> kept = new java.util.TreeSet<File>();
    File[] all = folder.listFiles();
    for (int i = 0; all != null && i < all.length; i++) {
      if (!all[i].getName().matches(skipped)) {
        kept.add(all[i]);
      }
    }
    return (File[]) kept.toArray(new File[0]);
  }

  /** Reads the contents only once for each state of a folder. */
  @SuppressWarnings("cast")
  static String digest(File[] files) {
    String listing = "";
    for (File file : files) {
      listing += file + "\0" + file.length() + "\0" + file.lastModified() + "\0";
    }
    synchronized (DIGESTS) {
      if (DIGESTS.containsKey(listing)) {
        return (String) DIGESTS.get(listing);
      }
    }
    try {
      String digest = contents(files);
      synchronized (DIGESTS) {
        DIGESTS.put(listing, digest);
        if (DIGESTS.size() > KEPT_DIGESTS) {
          DIGESTS.remove(DIGESTS.keySet().iterator().next());
        }
      }
      return digest;
    } catch (IOException beingReplaced) {
      return listing;
    }
  }

  private static String contents(File[] files) throws IOException {
    StringBuilder text = new StringBuilder();
    for (File file : files) {
      String content =
          Files.isSymbolicLink(file.toPath())
              ? "link " + Files.readSymbolicLink(file.toPath())
              : file.isDirectory()
                  ? "folder " + contents(list(file, "__pycache__"))
                  : new DigestUtils("SHA-256").digestAsHex(file);
      text.append(file.getName() + "\0" + content + "\0");
    }
    return DigestUtils.sha256Hex(text.toString());
  }

  static void copy(File[] files, File folder) throws IOException {
    folder.mkdirs();
    for (File file : files) {
      File target = new File(folder, file.getName());
      Files.copy(
          file.toPath(),
          target.toPath(),
          new CopyOption[] {LinkOption.NOFOLLOW_LINKS, StandardCopyOption.COPY_ATTRIBUTES});
      if (file.isDirectory() && !Files.isSymbolicLink(file.toPath())) {
        copy(list(file, ""), target);
      }
    }
  }
}
