"""All operations, blocks and iterators of the recipes, for tests/simulation/recipes/test_recipe_laws.py."""
