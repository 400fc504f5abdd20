package jjq.spark;

/**
 * Marks a jar that has a Python host. Released versions of registration.py refuse a jar without
 * this class.
 */
final class Host {
  private Host() {}
}
