/**
 * The adapter, which passes Spark's calls on to Python. Python has all the rules. Settings name the
 * class Catalog, so it must stay here.
 *
 * <p>Janino compiles the adapter, so it uses no lambdas, and casts the results of generic methods.
 * It also generates no bridge methods, so readers and writers have the type argument Object. Only
 * the members that need such casts suppress javac's warnings. For an older Spark, jar.py leaves out
 * an import with the comment "since", and the lines between the comments "since" and "end".
 */
package jjq.spark;
